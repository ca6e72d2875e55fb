"""The choice of a rate, on a modelled link: 10 million parameters, and steps of one second."""

import pytest
import torch

from dance.bandwidth import LinkMeter
from dance.bandwidth.reading import read_slowest
from dance.lowrank.budget import Budget
from dance.lowrank.rate_choice import RateChoice, StepCost

NUMEL = 10**7
OVERLAPPED = [(NUMEL // 20, 0.03 * remaining) for remaining in reversed(range(20))]
ONE_BUCKET = [(NUMEL, 0.0)]


def follow(link_mbps, buckets=OVERLAPPED, arithmetic_s=lambda bits: 0.0, floor_bits=0.25, pause_s=0.0):
    choice = RateChoice(floor_bits)
    meter = LinkMeter()
    rates = [floor_bits]
    for mbps in link_mbps:
        bits = rates[-1]
        nbytes = int(bits * NUMEL / 8)
        meter.observe(nbytes, pause_s + bits * NUMEL / (1e6 * mbps))
        cost = StepCost(
            bits=bits, seconds=1.0, arithmetic_s=arithmetic_s(bits), num_bytes=nbytes, buckets=buckets
        )
        choice.observe(cost, read_slowest([meter], num_senders=1))
        rates.append(choice.propose(bits))
    return rates


@pytest.mark.parametrize(("mbps", "bits"), [(0.1, 0.25), (30, 1), (120, 4), (10_000, 32)])
def test_it_sends_what_the_backward_pass_hides(mbps, bits):
    """These rates take 0.33 s of the 0.57 + 0.05 s that there are; the next ones would take 0.67 s."""
    assert set(follow([mbps] * 40)[15:]) == {bits}


def test_a_single_bucket_hides_nothing():
    assert follow([120] * 40, ONE_BUCKET)[-1] == 0.5


def test_it_stops_compressing_where_that_takes_longer_than_sending():
    assert follow([2000] * 40, ONE_BUCKET)[-1] < 32
    assert follow([2000] * 40, ONE_BUCKET, lambda bits: 0.3 * (bits < 8))[-1] == 32


def test_it_passes_rates_that_are_known_to_be_costly():
    link_mbps = [120] * 20 + [3] * 10 + [10_000] * 60
    assert follow(link_mbps, arithmetic_s=lambda bits: 0.3 * (0.25 < bits < 8))[-1] == 32


def test_it_does_not_try_rates_whose_arithmetic_would_cost_too_much():
    assert set(follow([60] * 40, arithmetic_s=lambda bits: 0.8 * bits)) == {0.25}


def test_it_follows_a_change_but_not_one_odd_step():
    rates = follow([10_000] * 20 + [3] * 10 + [10_000] + [3] * 10 + [120] * 30)
    assert rates[20] == 32
    assert set(rates[25:42]) == {0.25}
    assert rates[-1] == 4


@pytest.mark.parametrize("outage_steps", [10, 15, 40, 200])
@pytest.mark.parametrize(("slow_mbps", "fast_mbps"), [(3, 120), (3, 10_000), (60, 1000), (100, 10_000)])
def test_it_rises_within_ten_steps_after_each_outage(outage_steps, slow_mbps, fast_mbps):
    """The vote may take three of those steps. From 60 Mbit/s on, a recovery saves less than 50 ms."""
    period = [fast_mbps] * 20 + [slow_mbps] * outage_steps
    rates = follow(period * 6, ONE_BUCKET)
    for recovery in range(len(period), len(rates) - 1, len(period)):
        assert rates[recovery + 7] > rates[recovery], recovery


def follow_small_model(mbps):
    """A model of 100,000 parameters with steps of 10 ms, whose transfers take 0.8 ms beyond their bytes."""
    choice = RateChoice()
    meter = LinkMeter()
    rates = [0.25]
    for _ in range(300):
        bits = rates[-1]
        nbytes = int(bits * 1e5 / 8)
        meter.observe(nbytes, 8e-4 + bits * 0.1 / mbps)
        cost = StepCost(
            bits=bits, seconds=0.01, arithmetic_s=3e-3 * (bits < 8), num_bytes=nbytes, buckets=ONE_BUCKET
        )
        choice.observe(cost, read_slowest([meter], num_senders=1))
        rates.append(choice.propose(bits))
    return rates


def test_messages_that_are_too_short_to_time_do_not_hide_a_fast_link():
    assert set(follow_small_model(10_000)[12:]) == {32}


def test_pauses_of_a_busy_machine_do_not_hide_a_fast_link():
    def arithmetic_s(bits):
        return 0.3 * (bits < 8)

    assert follow([5000] * 40, ONE_BUCKET, arithmetic_s, pause_s=0.012)[-1] == 32
    assert follow([200] * 300, ONE_BUCKET, arithmetic_s).count(0.25) >= 280


def test_a_slow_link_is_probed_rarely():
    assert follow_small_model(30).count(0.25) >= 285


def test_a_few_slow_steps_do_not_rule_out_a_rate():
    stalls_s = [0.5] * 3

    def arithmetic_s(bits):
        return stalls_s.pop() if bits == 1 and stalls_s else 0.0

    assert follow([30] * 60, arithmetic_s=arithmetic_s)[-1] == 1


@pytest.mark.parametrize(
    ("shapes", "bits"),
    [
        ([(2304, 768), (768, 768), (3072, 768), (768, 3072), (768,)], 0.25),  # GPT-2
        ([(384, 384)] * 4 + [(1536, 384), (384, 1536), (384,)], 0.25),  # MiniLM
        ([(256, 256)], 0.5),  # 21 directions at 0.25 bits
        ([(96, 96)] * 4 + [(256, 96)] * 3, 1.0),  # the benchmark's Llama
        ([(16, 4096), (4096, 16)] * 200, 1.0),  # LoRA on a large model
    ],
)
def test_narrow_matrices_have_a_higher_floor(shapes, bits):
    assert Budget(map(torch.Size, shapes)).choose_floor_bits(under_muon=False) == bits
    assert Budget(map(torch.Size, shapes)).choose_floor_bits(under_muon=True) == 1
    assert follow([10_000] * 20 + [0.1] * 10, floor_bits=bits)[-1] == bits
