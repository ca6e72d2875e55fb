"""The choices of a pipeline's tuner, for links whose times are given."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from dance.bandwidth import LinkEstimate
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.coding.tally import Tally
from dance.gan.attached.methods.pipelined_ac_gan.messages import StepReport
from dance.gan.attached.methods.pipelined_ac_gan.tuner import Circuit, Tuner, choose_lag
from dance.gan.attached.methods.pipelined_ac_gan.tuning import LEVELS
from dance.gan.attached.protocol.requests import CallResult, Gradients

IMAGES = torch.zeros(80, 1, 28, 28)  # 33 kB in int4, and 17 kB of feedback at two bits


def simulate_step_s(lag, g_node_s, site_s, round_trip_s, steps=400):
    """Follows each step's samples through a G-Node and a site that do one thing at a time."""
    arrivals_s = [0.0] * (lag + 1)
    sent_s = trained_s = 0.0
    for step in range(steps):
        sent_s = max(sent_s, arrivals_s[step]) + g_node_s
        trained_s = max(trained_s, sent_s + round_trip_s / 2) + site_s
        arrivals_s.append(trained_s + round_trip_s / 2)
    return trained_s / steps


@pytest.mark.parametrize("present_lag", [0, 2, 6])
def test_the_lag_is_near_the_best_of_a_simulated_pipeline(present_lag):
    for g_node_s, site_s in [(1, 30), (20, 20), (50, 10)]:
        for round_trip_s in (0, 10, 30, 100, 300, 1000):
            costs = [simulate_step_s(lag, g_node_s, site_s, round_trip_s) * (1 + lag / 4) for lag in range(7)]
            circuit = Circuit(g_node_s + site_s + round_trip_s, max(g_node_s, site_s))
            # The allowance for jitter is at most 2 ** (1 / 6), and the hysteresis 1.05.
            assert costs[choose_lag([circuit] * 7, present_lag)] <= 2 ** (1 / 6) * 1.05 * min(costs)


def tune(
    phases,
    pipeline="auto",
    time_g_node=lambda lag: 0.002,
    images=IMAGES,
    wait_ms=lambda lag: 0,
    num_weights=300_000,
    rounds=150,
):
    """Each phase has the rates of three sites and their round trip. Returns the settings after each."""
    options = SimpleNamespace(
        choice=SimpleNamespace(pipeline=pipeline),
        method=SimpleNamespace(every=20),
        every=None,
        codecs=Codecs("auto"),
    )
    discriminators = SimpleNamespace(trained_parameters=lambda: [torch.zeros(num_weights)])
    links = SimpleNamespace(assign_codecs=lambda *_: None, get_clock_offset_s=lambda _: 1000.0)
    links.tallies = {site: Tally() for site in (1, 2, 3)}
    tuner = Tuner(SimpleNamespace(options=options, discriminators=discriminators), links)
    feedback = Gradients([[(0, 0)]], True, 1.0, [], [[images]])
    for rates, round_trip_s in phases:
        estimates = {site: LinkEstimate(rate_mbps=rate, latency_s=0) for site, rate in enumerate(rates, 1)}
        links.rates = SimpleNamespace(estimate_to=estimates.get, estimate_from=estimates.get)
        report = StepReport(None, [], 30_000, 0, round_trip_s - 1000.0, False, None, [feedback], {})
        for _ in range(rounds):
            report = replace(report, wait_ms=report.wait_ms + wait_ms(tuner.lag))
            for site, tally in links.tallies.items():
                codecs = LEVELS[tuner.tune(site).level]
                tally.sent_nbytes += codecs["image"].packet_nbytes(images.numel())
                tally.received_nbytes += codecs["feedback"].packet_nbytes(images.numel())
            tuner.record_samples(dict.fromkeys(estimates, CallResult(images, [0], None)))
            tuner.record_round(dict.fromkeys(estimates, report), time_g_node(tuner.lag))
        yield [tuner.tune(site) for site in estimates]


def test_lag_codecs_and_gossip_follow_the_links():
    distant, fast, unequal = tune([([100] * 3, 0.1), ([10_000] * 3, 0.0), ([10_000, 20, 2], 0.0)])
    assert (distant[0].lag, distant[0].gossip_every, distant[0].level) in [(2, 20, 1), (3, 20, 1)]
    assert (fast[0].lag, fast[0].gossip_every, fast[0].level) == (0, 20, 0)
    assert [tuning.level for tuning in unequal] == [0, 1, 2]
    assert unequal[0].gossip_every > 20


def test_a_fixed_lag_also_fixes_the_gossip():
    [[tuning, *_]] = tune([([0.2] * 3, 0.5)], pipeline=1)
    assert (tuning.lag, tuning.gossip_every) == (1, 20)


def test_a_lag_is_given_up_if_overlapping_nodes_slow_each_other():
    near = [([10_000] * 3, 0.0)]
    assert next(tune(near, time_g_node=lambda lag: 0.03))[0].lag == 1
    assert next(tune(near, time_g_node=lambda lag: 0.06 if lag else 0.03))[0].lag == 0


@pytest.mark.parametrize(("wait_ms", "lag"), [(140 - 30, 0), (140 + 70 + 2, 1)], ids=["bucket", "serial"])
def test_a_slow_near_link_gets_a_lag_only_if_it_idles_without_one(wait_ms, lag):
    """The samples take 140 ms, the feedback 70 ms, a site 30 ms and the G-Node 2 ms."""
    [[tuning, *_]] = tune(
        [([0.19] * 3, 0.0)],
        images=IMAGES[:8],
        wait_ms=lambda lag: 140 - 30 if lag else wait_ms,
        num_weights=1000,
    )
    assert tuning.lag == lag


@pytest.mark.parametrize(("windows", "wait_ms"), [(2, 200), (6, 60)], ids=["short", "only estimated"])
def test_a_dip_of_a_distant_link_does_not_end_the_pipeline(windows, wait_ms):
    phases = [([mbps] * 3, 0.05) for mbps in (10, 10, *[0.12] * windows, 10, 10)]
    settings = tune(phases, images=IMAGES[:8], wait_ms=lambda _: wait_ms, num_weights=1000, rounds=10)
    assert min(tuning.lag for tuning, *_ in settings) >= 1


def test_one_pause_does_not_change_the_lag():
    times_s = iter([0.03] * 100 + [3.0] + [0.03] * 49)
    assert next(tune([([10_000] * 3, 0.0)], time_g_node=lambda _: next(times_s)))[0].lag == 1
