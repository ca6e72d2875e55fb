"""The model of a group's calls, against closed forms: links without latency, codecs without cost."""

from __future__ import annotations

from itertools import count

import pytest

from dance import codec
from dance.bandwidth.reading import Reading
from dance.codecs.speed import CodecSpeed
from dance.plan import plan
from dance.policy import Send
from dance.policy.model import AgreedCall, GroupModel

NUMEL = 1 << 20
SEND = Send(kind="all_reduce", round=1, numel=NUMEL, world=2)
ROUNDS = count(1)


def call(text: str, mbps: float, extra_s: float = 0.0) -> AgreedCall:
    """A call over a link without latency and codecs without cost, that took ``extra_s`` longer."""
    parts = plan("all_reduce", text, NUMEL, 2)
    wire_s = parts.bytes_sent * 8e-6 / mbps
    direct = parts.algorithm == "direct"
    return AgreedCall(
        send=SEND.with_round(next(ROUNDS)),
        codec=codec(text),
        seconds=wire_s + extra_s + (0.0 if direct else 2e-4),
        wire_s_per_byte=None if direct else wire_s / parts.bytes_sent,
    )


def total_s(model: GroupModel, text: str) -> float:
    return model.cost(SEND, codec(text)).total_s


def learned(*calls: AgreedCall) -> GroupModel:
    model = GroupModel()
    assert model.cost(SEND, codec("none")) is None
    for each in calls:
        model.learn([each])
    return model


def test_one_way_stands_in_for_the_other() -> None:
    # Same bytes a second, whatever was measured: 4.19 MB and 1.07 MB at 100 Mbit/s.
    by_wire = learned(*[call("int8", 100.0)] * 3)
    assert total_s(by_wire, "none") == pytest.approx(0.3355, rel=0.01)
    by_direct = learned(*[call("none", 100.0)] * 3)
    assert total_s(by_direct, "int8") == pytest.approx(0.0852 + 2e-4, rel=0.01)


@pytest.mark.parametrize(("used", "other"), [("int8", "none"), ("none", "int8")])
@pytest.mark.parametrize(("before", "after"), [(1000.0, 50.0), (50.0, 1000.0)])
def test_a_change_seen_one_way_counts_for_the_other(used, other, before, after) -> None:
    model = learned(*[call(other, before)] * 3, *[call(used, before)] * 6)
    old_s = total_s(model, other)
    model.learn([call(used, after)] * 8)
    assert total_s(model, other) == pytest.approx(old_s * before / after, rel=0.1)


def test_meters_that_have_missed_a_change_during_direct_calls_are_not_believed() -> None:
    fast = Reading(rate_mbps=1e4, latency_s=0.0)
    model = GroupModel()
    for text in ("int8", "none", "none"):
        model.learn([call(text, 1e4)], fast)
    model.learn([call("none", 10.0)] * 2, fast)
    model.learn([call("int8", 10.0)], fast)
    assert model.link.rate_mbps == pytest.approx(10.0, rel=0.01)
    model.learn([call("int8", 10.0)], Reading(rate_mbps=11.0, latency_s=0.0))
    assert model.link.rate_mbps == 11.0


def test_a_delay_counts_for_the_codecs_that_are_not_measured_too() -> None:
    model = learned(*[call("int8", 1000.0, extra_s=0.05)] * 4)
    assert total_s(model, "int8") == pytest.approx(0.00852 + 2e-4 + 0.05, rel=0.02)
    assert total_s(model, "int8") < total_s(model, "bf16") < total_s(model, "none")


@pytest.mark.parametrize("text", ["int8", "none"])
def test_a_stalled_call_among_others_changes_nothing(text) -> None:
    model = learned(*[call(text, 100.0)] * 5)
    before_s = total_s(model, text)
    model.learn([call(text, 100.0), call(text, 100.0, extra_s=5.0), call(text, 100.0)])
    assert total_s(model, text) == pytest.approx(before_s, rel=0.01)


@pytest.mark.parametrize(("text", "seconds"), [("int8", 0.0854), ("none", 0.3355)])
def test_a_cold_first_call_is_forgotten(text, seconds) -> None:
    model = learned(call(text, 100.0, extra_s=3.0), call(text, 100.0))
    assert total_s(model, text) == pytest.approx(seconds, rel=0.01)
    assert model.link.rate_mbps == pytest.approx(100.0, rel=0.01)


def test_a_wire_that_nobody_timed_is_what_coding_leaves() -> None:
    model = GroupModel()
    model.speeds[codec("int8"), False, "cpu"] = CodecSpeed(encode_s=1e-8, decode_s=1e-8)
    parts = plan("all_reduce", "int8", NUMEL, 2)
    seconds = 0.085 + (parts.encoded + parts.decoded) * 1e-8 / parts.chunks  # the rest of it overlaps
    for _ in range(3):
        model.learn([AgreedCall(send=SEND, codec=codec("int8"), seconds=seconds)])
    assert total_s(model, "none") == pytest.approx(0.085 * 4194304 / parts.bytes_sent, rel=0.01)


def test_slow_calls_from_before_a_rise_do_not_count_against_their_codec() -> None:
    model = GroupModel()
    for _ in range(3):
        model.learn([call("int8", 10.0)], Reading(rate_mbps=10.0, latency_s=0.0))
    model.learn([*[call("int8", 10.0)] * 5, call("int8", 100.0)], Reading(rate_mbps=100.0, latency_s=0.0))
    assert total_s(model, "int8") == pytest.approx(0.0854, rel=0.01)
