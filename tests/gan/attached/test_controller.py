"""The choices of the controller and the policy, for links whose times are given, and on a recorded trace."""

import itertools
import math

import numpy as np
import pytest

from dance.bandwidth import LinkEstimate, Trace
from dance.gan import Adaptive
from dance.gan.attached.base.codecs import LIMITS, count_bits
from dance.gan.attached.coding.tally import Load
from dance.gan.attached.links.controller import (
    Budget,
    Circuit,
    Controller,
    Direction,
    Limits,
    Window,
    choose_lag,
)
from dance.gan.attached.links.link_rates import divide_hub_link
from dance.policy import Send

AUTOMATIC = Limits(max_lag=6, fitting_lag=16, gossip_intervals=(20, 40, 80, 160))
NUMEL = 64_000
# Every fifth rate of a car's 3G link (Riiser et al., MMSys 2013), in Mbit/s.
RIDE = [0.9, 1.1, 0.9, 1.5, 1.6, 1.7, 0.7, 2.0, 1.3, 1.8, 1.6, 2.0, 1.5, 1.2, 1.0, 1.0, 1.6, 2.0, 1.3, 1.6]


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


def make_window(mbps, down, up, site_s=0.03, g_node_s=0.002, round_trip_s=0.0, step_s=math.inf, gossip=1000):
    return Window(
        site_s=np.broadcast_to(site_s, 5),
        g_node_s=[g_node_s] * 5,
        steps_s=[step_s] * 5,
        round_trip_s=round_trip_s,
        gossip_nbytes=gossip,
        down=Direction(mbps, mbps, down),
        up=Direction(mbps, mbps, up),
    )


class Sender:
    """Asks the policy of one link once in each window."""

    def __init__(self):
        self._policy = Adaptive()
        self._rounds = itertools.count(5, 5)

    def choose(self, kind, mbps, budget, numel=NUMEL):
        budget_s = None if budget.value_s is None else numel * budget.value_s
        links = [LinkEstimate(rate_mbps=mbps, latency_s=0.0)]
        return self._policy.choose(
            Send(kind=kind, round=next(self._rounds), numel=numel, links=links, budget_s=budget_s)
        )


def send_packets(controller, rates, windows=30, **times):
    """Returns the lag, the interval of gossip, and the bits of each link's samples and feedback."""
    senders = [(Sender(), Sender()) for _ in rates]
    for _ in range(windows):
        measured = {}
        all_bits = []
        for site, (mbps, (down, up)) in enumerate(zip(rates, senders, strict=True)):
            link = controller.links[site]
            codecs = down.choose("image", mbps, link.samples), up.choose("feedback", mbps, link.feedback)
            all_bits.append([int(count_bits(codec.packets)) for codec in codecs])
            measured[site] = make_window(
                mbps, *(Load(NUMEL * bits / 8, NUMEL) for bits in all_bits[-1]), **times
            )
        controller.update(measured, AUTOMATIC)
    return controller.lag, controller.gossip_every, all_bits


@pytest.fixture
def controller():
    return Controller(0, 20, fills=False)


def test_lag_codecs_and_gossip_follow_the_links(controller):
    send_packets(controller, [100] * 3, windows=1, round_trip_s=0.1)
    distant = send_packets(controller, [100] * 3, round_trip_s=0.1, gossip=225_000, step_s=0.045)
    assert distant in [(2, 20, [[4, 4]] * 3), (3, 20, [[4, 4]] * 3)]  # 4 bits take 6 % of a step
    assert send_packets(controller, [10_000] * 3, gossip=225_000, step_s=0.033) == (0, 20, [[8, 4]] * 3)
    _, every, bits = send_packets(controller, [10_000, 20, 2], gossip=225_000, step_s=0.15)
    assert bits == [[8, 4], [4, 2], [4, 1]]
    assert every > 20


@pytest.mark.parametrize(("overlapping_s", "lag"), [(0.03, 1), (0.06, 0)])
def test_a_lag_is_given_up_if_overlapping_nodes_slow_each_other(controller, overlapping_s, lag):
    for _ in range(30):
        send_packets(controller, [10_000], windows=1, g_node_s=overlapping_s if controller.lag else 0.03)
    assert controller.lag == lag


@pytest.mark.parametrize(("step_s", "lag"), [(0.128, 0), (0.224, 1)], ids=["bucket", "serial"])
def test_a_slow_near_link_gets_a_lag_only_if_it_idles_without_one(controller, step_s, lag):
    """The samples take 128 ms, the feedback 64 ms, and computing 32 ms."""
    assert send_packets(controller, [2], step_s=step_s)[0] == lag


def test_one_pause_does_not_change_the_lag(controller):
    send_packets(controller, [10_000], g_node_s=0.03)
    assert send_packets(controller, [10_000], windows=1, g_node_s=0.03, site_s=[3, *[0.03] * 4])[0] == 1


def ride(fills, site_s=0.5, g_node_s=0.15, delay_s=0.025):
    """Queues each step at four stages, with estimates of the last window. Returns steps and mean bits."""
    trace = Trace(times_s=10.0 * np.arange(len(RIDE)), mbps=RIDE)
    controller = Controller(0, 20, fills=fills)
    link = controller.links[1]
    drawn_s = down_s = trained_s = up_s = 0.0
    arrivals_s = [0.0] * 7
    all_bits = []
    senders = {"image": (Sender(), link.samples), "feedback": (Sender(), link.feedback)}
    mbps = RIDE[0]
    while up_s < trace.period_s:
        bits = [
            max(sender.choose(kind, mbps, budget).bits, 0.7) for kind, (sender, budget) in senders.items()
        ]
        start_s = up_s
        for _ in range(5):
            bit_s = NUMEL / 1e6 / trace.mean_mbps(up_s, up_s + 0.1)
            drawn_s = max(drawn_s, arrivals_s[-1 - controller.lag]) + g_node_s
            down_s = max(down_s, drawn_s) + bits[0] * bit_s
            trained_s = max(trained_s, down_s + delay_s) + site_s
            up_s = max(up_s, trained_s) + bits[1] * bit_s
            arrivals_s.append(up_s + delay_s)
            all_bits.append(sum(bits))
        loads = [Load(NUMEL * rate / 8, NUMEL, NUMEL * rate / 8, NUMEL) for rate in bits]
        mbps = trace.mean_mbps(start_s, up_s)
        controller.update(
            {1: make_window(mbps, *loads, site_s, g_node_s, 2 * delay_s, (up_s - start_s) / 5)}, AUTOMATIC
        )
    return len(all_bits), np.mean(all_bits)


def test_on_a_recorded_trace_filling_doubles_the_bits_in_about_equal_time():
    """A lag of 1 hides 0.3 s of each step, and two eighths of a step are 0.125 s."""
    steps, bits = ride(fills=False)
    filled_steps, filled_bits = ride(fills=True)
    assert bits * NUMEL <= 1.1 * 0.125 * 1e6 * np.mean(RIDE)  # the coarsest images may exceed a budget
    assert filled_bits > 2 * bits
    assert steps / filled_steps < 2 ** (1 / 6)  # the allowance for jitter


class Matched:
    """Messages of ``numel`` values and 2,500 other bytes."""

    def __init__(self, numel=40_000):
        self.bits = 0.0
        self.least_bits = round(2500 / numel, 2)  # an eighth of the other bytes
        self._numel = numel
        self._budget = Budget()
        self._sender = Sender()

    def renew(self, mbps, image_nbytes, step_s=1.0):
        self._budget.renew(
            Direction(mbps, mbps, Load(image_nbytes + 2500, self._numel, image_nbytes, self._numel)), step_s
        )
        self.bits = self._sender.choose("image", mbps, self._budget, self._numel).bits
        return self.bits


def test_a_slow_link_behind_a_token_bucket_is_rarely_overloaded():
    """The link looks fast to messages of up to 2 bits per value, and affords none of them."""
    budget = Matched()
    overloads = []
    for window in range(500):
        is_overloaded = budget.bits > 2
        overloads += [window] * is_overloaded
        budget.renew(0.1 if is_overloaded else 100, image_nbytes=round(5000 * max(budget.bits, 1)))
    growth = math.ceil(math.log(2, 1.1))  # windows from the coarsest images to an overload
    assert np.diff(overloads).tolist() == [math.ceil(steps / 5) + growth + 1 for steps in (128, 1024, 1024)]


@pytest.mark.parametrize(("rates_mbps", "numel"), [((0.1, 0.1), 40_000), ((1000, 0.1), 160_000)])
def test_a_faster_link_counts_at_once_unless_short_messages_have_overloaded_it(rates_mbps, numel):
    budget = Matched(numel)
    history = [budget.renew(mbps, numel / 8) for mbps in (*rates_mbps, 100, 100)]
    assert history[1:] == [budget.least_bits, 3, 6]


def test_shorter_steps_do_not_count_as_an_overloaded_link():
    budget = Matched()
    history = [budget.renew(mbps, 10_000, step_s) for mbps, step_s in [(2, 1.0), (1.5, 0.1), (100, 0.1)]]
    assert history == [3, budget.least_bits, 3]


def test_slower_steps_raise_a_budget_only_if_they_last():
    budget = Matched()
    history = [budget.renew(0.8, 20_000, step_s) for step_s in [1.0] + [1.5] * 16]
    assert history == [(100_000 - 20_000) / 40_000] * 16 + [(150_000 - 20_000) / 40_000]


def test_a_budget_rises_gradually_falls_at_once_and_pays_for_the_rest_of_a_message():
    budget = Matched()
    history = [budget.renew(mbps, image_nbytes=20_000) for mbps in (100, 100, 100, 0.8, 0.1)]
    assert history == [3, 6, 12, (800_000 / 8 - 8 * 2500) / 40_000, budget.least_bits]


@pytest.mark.parametrize("mbps", [0.1, 1, 10])
def test_images_stay_fine_beside_weights_that_fill_the_link(mbps):
    """The mean of the discriminators has 20,000 bytes, so a byte for each of 1,024 values adds only 5 %."""
    budget, sender = Budget(), Sender()
    for _ in range(4):
        budget.renew(Direction(mbps, mbps, Load(21_024, 1024, 1024, 1024)), step_s=8e-6 * 21_024 / mbps)
        choice = sender.choose("image", mbps, budget, 1024)
    assert choice.packets == LIMITS["image"].fine


def test_sites_share_twice_the_rate_of_the_fastest():
    assert divide_hub_link([10, 10]) == 10
    assert divide_hub_link([10] * 8) == 20 / 8
    assert divide_hub_link([10, 2, 10, 10]) == (20 - 2) / 3
