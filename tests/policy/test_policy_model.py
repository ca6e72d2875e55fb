"""The model of a group's calls, against closed forms: links without latency, codecs without cost."""

from __future__ import annotations

import pytest

from dance import codec
from dance.bandwidth.reading import Reading
from dance.codecs.speed import CodecSpeed
from dance.plan import plan
from dance.policy import Outcome, Send
from dance.policy.consensus import CallHistory
from dance.policy.model import AgreedCall, GroupModel

NONE, BF16, INT8 = (codec(text) for text in ("none", "bf16", "int8"))
NUMEL = 1 << 20
SEND = Send(kind="all_reduce", round=1, numel=NUMEL, world=2)


def call(text: str, mbps: float, extra_s: float = 0.0, numel: int = NUMEL) -> AgreedCall:
    """A call over a link without latency and codecs without cost, that took ``extra_s`` longer."""
    parts = plan("all_reduce", text, numel, 2)
    wire_s = parts.bytes_sent * 8e-6 / mbps
    direct = parts.algorithm == "direct"
    seconds = wire_s + extra_s + (0.0 if direct else 2e-4)
    return AgreedCall(
        send=Send(kind="all_reduce", round=1, numel=numel, world=2),
        codec=codec(text),
        seconds=seconds,
        cost_s=seconds,
        wire_s_per_byte=None if direct else wire_s / parts.bytes_sent,
    )


def total_s(model: GroupModel, text: str, numel: int = NUMEL) -> float:
    cost = model.cost(Send(kind="all_reduce", round=1, numel=numel, world=2), codec(text))
    assert cost is not None
    return cost.total_s


def learned(*calls: AgreedCall) -> GroupModel:
    model = GroupModel()
    assert model.cost(SEND, NONE) is None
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
def test_a_change_seen_one_way_counts_for_the_other(
    used: str, other: str, before: float, after: float
) -> None:
    model = learned(*[call(other, before)] * 3, *[call(used, before)] * 6)
    old_s = total_s(model, other)
    for _ in range(5):
        model.learn([call(used, after)])
    assert model.regime >= 1
    assert total_s(model, other) == pytest.approx(old_s * before / after, rel=0.1)
    assert model.count_measurements(SEND, codec(other)) == 0


def test_calls_teach_what_their_parts_do_not_tell() -> None:
    model = learned(*[call("int8", 1000.0, extra_s=0.003)] * 4)
    own_s = total_s(model, "int8")
    assert own_s == pytest.approx(0.00852 + 2e-4 + 0.003, rel=0.02)
    # Another codec of the same shape, and a size near it, take what they took beyond their parts.
    parts_s = plan("all_reduce", "bf16", NUMEL, 2).bytes_sent * 8e-9 + 2e-4
    assert total_s(model, "bf16") == pytest.approx(parts_s + 0.003, rel=0.02)
    assert total_s(model, "int8", NUMEL // 4) < own_s
    # A direct call has nothing of it.
    assert total_s(model, "none") == pytest.approx(0.03355, rel=0.02)


def test_a_size_that_was_never_sent_takes_the_correction_of_the_nearest_one() -> None:
    small, large = (
        call("int8", 1000.0, extra_s=extra_s, numel=n) for extra_s, n in ((0.001, 1 << 14), (0.003, NUMEL))
    )
    model = learned(*[small] * 4, *[large] * 4)
    parts_s = plan("all_reduce", "int8", 2 * NUMEL, 2).bytes_sent * 8e-9 + 2e-4
    assert total_s(model, "int8", 2 * NUMEL) == pytest.approx(parts_s + 0.003, rel=0.02)


def test_a_first_call_is_judged_by_what_calls_like_it_took() -> None:
    # Beyond its parts, 17 ms, bf16 takes the 50 ms that int8 took: its cold call is no sign of anything else.
    model = learned(*[call("int8", 1000.0, extra_s=0.05)] * 4)
    expected_s = total_s(model, "bf16")
    model.learn([call("bf16", 1000.0, extra_s=0.05)])
    assert total_s(model, "bf16") == pytest.approx(expected_s, rel=0.02)
    assert total_s(model, "bf16") > total_s(model, "int8")


def test_one_stalled_call_hardly_changes_what_calls_cost() -> None:
    history = CallHistory()
    for number in range(1, 10):
        send = Send(kind="all_reduce", round=number, numel=NUMEL, world=2)
        history.begin(send, NONE)
        history.observe(send, NONE, Outcome(seconds=100.0 if number == 5 else 1.0))
    assert 1.0 <= history.read(history.figures())[-1].cost_s <= 1.5


def test_a_stalled_call_changes_nothing() -> None:
    model = learned(*[call("int8", 100.0)] * 5)
    before_s = total_s(model, "int8")
    model.learn([call("int8", 100.0, extra_s=5.0)])
    assert total_s(model, "int8") == pytest.approx(before_s, rel=0.01)


def test_a_cold_first_call_is_forgotten() -> None:
    model = learned(call("int8", 100.0, extra_s=3.0))
    assert total_s(model, "int8") < 0.2  # believed up to twice its parts' time
    cost = model.cost(SEND, INT8)
    assert cost is not None
    assert model.least_s(SEND, INT8, cost) < 0.0854
    model.learn([call("int8", 100.0)])
    assert total_s(model, "int8") == pytest.approx(0.0854, rel=0.01)


def test_a_wire_that_nobody_timed_is_what_coding_leaves() -> None:
    model = GroupModel()
    model.speeds[INT8, False, "cpu"] = CodecSpeed(encode_s=1e-8, decode_s=1e-8)
    parts = plan("all_reduce", INT8, NUMEL, 2)
    coding_s = (parts.encoded + parts.decoded) * 1e-8
    seconds = 0.085 + coding_s
    told = AgreedCall(send=SEND, codec=INT8, seconds=seconds, cost_s=seconds, wire_s_per_byte=None)
    for _ in range(3):
        model.learn([told])
    assert total_s(model, "none") == pytest.approx(0.085 * 4194304 / parts.bytes_sent, rel=0.01)


def test_a_rise_that_the_ranks_read_one_after_the_other_is_one_change():
    send = Send(kind="all_reduce", round=1, numel=1 << 18, world=2)
    call = AgreedCall(send=send, codec=codec("int8"), seconds=0.2, cost_s=0.2, wire_s_per_byte=8e-7)
    model = GroupModel()
    regimes = []
    for mbps, num_changes in [(10, 0), (11, 0), (10, 1), (100, 1), (90, 1)]:
        model.learn([call], Reading(rate_mbps=mbps, latency_s=0.0, num_changes=num_changes))
        regimes.append(model.regime)
    assert regimes == [0, 0, 0, 1, 1]
    assert model.link.estimate().rate_mbps == pytest.approx(90)


def test_slow_calls_from_before_a_rise_do_not_count_against_their_codec():
    send = Send(kind="all_reduce", round=1, numel=1 << 18, world=2)
    model = GroupModel()
    for mbps, seconds, mean_s in [(10, 0.21, 0.21), (10, 0.21, 0.21), (100, 0.021, 0.08)]:
        call = AgreedCall(
            send=send, codec=codec("int8"), seconds=seconds, cost_s=mean_s, wire_s_per_byte=None
        )
        model.learn([call], Reading(rate_mbps=mbps, latency_s=0.0))
    assert model.cost(send, codec("int8")).total_s == pytest.approx(0.021)
