"""The choice of how long to wait, on a modelled link: 10 million parameters, and a second of computing."""

import pytest

from dance.bandwidth.reading import Reading
from dance.lowrank.rate_choice import StepCost
from dance.lowrank.settings import Setting
from dance.lowrank.wait_choice import WaitChoice

NUMEL = 10**7
FLOOR = Setting(0.25)


def follow(message_times_s, latency_s=0.0):
    """Returns the setting of each step, given the time of a message at the floor."""
    choice = WaitChoice()
    settings = [FLOOR]
    for message_s in message_times_s:
        setting = settings[-1]
        cost = StepCost(
            bits=setting.bits,
            seconds=1.0,
            arithmetic_s=0.05 * (setting.bits / FLOOR.bits) ** 0.5,
            num_bytes=int(setting.bits * NUMEL / 8),
            buckets=[(NUMEL, 0.0)],
        )
        link = Reading(rate_mbps=FLOOR.bits * NUMEL / 1e6 / message_s, latency_s=latency_s)
        choice.observe(setting, cost, link, floor_bits=FLOOR.bits, compute_s=1.0)
        settings.append(choice.propose(setting))
    return settings


@pytest.mark.parametrize("message_s", [0.001, 0.05, 0.1])
def test_on_a_fast_link_a_step_waits_for_everything(message_s):
    assert set(follow([message_s] * 40)) == {FLOOR}


@pytest.mark.parametrize(("message_s", "bits"), [(1, 0.25), (2, 0.125), (4, 0.0625), (100, 0.0625)])
def test_on_a_slow_link_the_late_message_fills_the_step(message_s, bits):
    assert set(follow([message_s] * 40)[4:]) == {Setting(bits, wait=0.125)}


def test_lateness_does_not_help_against_latency():
    assert set(follow([0.01] * 40, latency_s=2.0)) == {FLOOR}


def test_it_follows_a_change_but_not_one_odd_step():
    settings = follow([1] * 10 + [20] + [1] * 10 + [0.01] * 10)
    assert set(settings[4:22]) == {Setting(0.25, wait=0.125)}
    assert settings[-1] == FLOOR
