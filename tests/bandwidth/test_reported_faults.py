"""Faults that users have reported about the estimators of video players, tried on the meter and on `Auto`."""

import pytest

from dance.bandwidth import LinkMeter
from dance.policy import Auto, Send

NBYTES = 130_000


def deliver(meter, mbps, count, num_bytes=NBYTES, latency_s=0.0):
    for _ in range(count):
        meter.observe(num_bytes, latency_s + 8e-6 * num_bytes / mbps)


@pytest.mark.parametrize("num_before", [0, 1, 10])
@pytest.mark.parametrize("seconds", [0.0, 0.005])
def test_one_instant_delivery_leaves_no_trace(seconds, num_before):
    """shaka-player #582 and #6623: the estimate became NaN, or far too high."""
    meter = LinkMeter()
    deliver(meter, 2.0, num_before)
    meter.observe(NBYTES, seconds)
    deliver(meter, 2.0, 3)
    assert meter.rate_mbps == pytest.approx(2.0, rel=0.1)


def test_the_estimate_rises_although_messages_have_become_small():
    """hls.js #7948: it stayed low after the link had recovered."""
    meter = LinkMeter()
    deliver(meter, 25.0, 30)
    deliver(meter, 0.7, 30, num_bytes=NBYTES // 30)
    deliver(meter, 25.0, 10, num_bytes=NBYTES // 30)
    assert meter.rate_mbps == pytest.approx(25.0, rel=0.1)


def test_a_long_history_does_not_delay_a_fall():
    """VideoCore #154: it took minutes to follow a throttled link."""
    meter = LinkMeter()
    deliver(meter, 50.0, 5000)
    deliver(meter, 0.5, 3)
    assert meter.rate_mbps == pytest.approx(0.5, rel=0.1)


def test_only_short_deliveries_are_enough_to_leave_the_coarsest_codec():
    """rx-player #977: they were all ignored as implausible."""
    meter = LinkMeter()
    deliver(meter, 1000.0, 10, num_bytes=2000)
    auto = Auto(["none", "int8", "sign"], budget_s=0.01)
    assert auto.choose(Send(kind="gossip", round=1, numel=16_000, links=[meter])).name == "none"


def test_latency_is_neither_dropped_nor_taken_for_a_low_rate():
    """dash.js #1955."""
    meter = LinkMeter()
    for num_bytes in [100_000, 300_000] * 5:
        deliver(meter, 80.0, 1, num_bytes, latency_s=0.07)
    assert meter.rate_mbps == pytest.approx(80.0, rel=0.01)
    assert meter.predict_s(300_000) == pytest.approx(0.1, rel=0.01)
