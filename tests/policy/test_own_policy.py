"""A rule in Python: it sees the steps and the agreed link, and all ranks choose alike by it."""

from __future__ import annotations

import json
import pickle
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import impatient_group, run_once
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
from dance.bandwidth import LinkEstimate
from dance.distributed.groups import meters
from dance.local_sgd import LocalSGD
from dance.policy import Auto, CallLog, PerLayer, Policy, Schedule, Send
from dance.policy.base import ask

NUMEL = 1 << 16


class ByRate(Policy):
    def __init__(self) -> None:  # does not call that of the base class
        self.sends: list[Send] = []
        self.readings: list[Any] = []

    def choose(self, send: Send) -> str:
        self.sends.append(send)
        return "sign" if send.rate_mbps < 0.5 else "int8"

    def observe_link(self, reading: Any) -> None:
        self.readings.append(reading)


@dataclass(frozen=True)
class Warmup(Policy):
    steps: int

    def choose(self, send: Send) -> str:
        return "none" if send.round <= self.steps else "int4"


class WarmupThenAuto(Auto):
    def choose(self, send: Send) -> Any:
        return "bf16" if send.round <= 2 else super().choose(send)


class ByRank(Policy):
    def __init__(self, *codecs: str) -> None:
        self.codec = codecs[dist.get_rank()]

    def choose(self, send: Send) -> str:
        return self.codec


def _reduce(policy: Any, count: int, **options: Any) -> list[str]:
    used = []
    for _ in range(count):
        work = dd.all_reduce(torch.randn(NUMEL), codec=policy, async_op=True, **options)
        work.wait()
        used.append(work.stats().codec.partition(":")[0])
    return used


@contextmanager
def _time_deliveries(mbps: float) -> Iterator[None]:
    """Gives this rank's deliveries the times of a link of ``mbps``, in place of those of the machine."""
    take_deliveries = meters.take_deliveries

    def take_retimed(group: dist.ProcessGroup) -> list[tuple[int, int, float]]:
        return [(sender, nbytes, 8e-6 * nbytes / mbps) for sender, nbytes, _ in take_deliveries(group)]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(meters, "take_deliveries", take_retimed)
        yield


def _follow_the_slower_rank(rank: int) -> dict[str, Any]:
    group = dist.new_group()
    rule = ByRate()
    with _time_deliveries(100.0):
        used = _reduce(rule, 6, group=group)
        dd.links(group)  # takes the last deliveries at this rate
    with _time_deliveries(0.008 if rank == 1 else 100.0):
        used += _reduce(rule, 64, group=group)
        return {
            "used": used,
            "own_mbps": dd.links(group)[1 - rank].rate_mbps,
            "seen": [(send.kind, send.round, send.rate_mbps) for send in rule.sends],
            "readings": rule.readings,
            "report": dd.report(group),
            "stats": dd.stats(group),
        }


def _resume(rank: int) -> list[str]:
    first = Warmup(3)
    used = _reduce(first, 2)
    second = Warmup(3)
    second.load_state_dict(json.loads(json.dumps(first.state_dict())))
    used += _reduce(second, 1)
    third = pickle.loads(pickle.dumps(second))
    used += _reduce(third, 2)
    return used + _reduce(Schedule(third.log), 5)


def _wrap(rank: int) -> list[Any]:
    rule = ByRate()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "calls.jsonl")
        _reduce(CallLog(PerLayer({"b": "bf16"}, default=rule), path), 3, key="w")
        rounds = [json.loads(line)["round"] for line in path.read_text().splitlines()]
    return [rounds, [send.rate_mbps > 0.0 for send in rule.sends[::2]]]


def _train(rank: int) -> list[list[str]]:
    logs = []
    for is_local in (False, True):
        model: Any = torch.nn.Linear(256, 256, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        rule = Warmup(2)
        if is_local:
            local = LocalSGD(model, every=1, codec=rule)
        else:
            model = DistributedDataParallel(model)
            dance.ddp.attach(model, codec=rule)
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(2, 256)).square().mean().backward()
            optimizer.step()
            if is_local:
                local.step()
        logs.append([f"{each.round} {each.codec}" for each in rule.log])
    return logs


def _disagree(rank: int) -> list[str]:
    errors = []
    # Only the ranks of the second case wait for each other until a timeout.
    for codecs, group in [(("int8", "sign"), dist.new_group()), (("int8", "none"), impatient_group(3))]:
        with pytest.raises((dance.DanceError, RuntimeError, ValueError)) as error:
            _reduce(ByRank(*codecs), 3, group=group)
        errors.append(str(error.value))
        dist.barrier()
    return errors


def _use_feedback(rank: int) -> list[Any]:
    results = []
    for feedback, codec in [
        (dance.ErrorFeedback(), "auto"),
        (dance.ErrorFeedback("auto"), None),
        (dance.ErrorFeedback(Warmup(1)), None),
    ]:
        sent = torch.zeros(NUMEL, dtype=torch.float64)
        received = torch.zeros(NUMEL, dtype=torch.float64)
        for step in range(4):
            x = torch.randn(NUMEL, generator=torch.Generator().manual_seed(2 * step + rank))
            sent += x
            dd.all_reduce(x, codec=codec, feedback=feedback, key="w")
            received += x
        resumed = dance.ErrorFeedback()
        resumed.load_state_dict(feedback.state_dict())
        owed = sent - resumed.residual("w")
        dist.all_reduce(owed)
        results.append((owed - received).abs().max().item())
    return [results, dd.policy(feedback=True).round]


def _run(rank: int, world: int) -> dict[str, Any]:
    cases = (_follow_the_slower_rank, _resume, _wrap, _train, _use_feedback, _disagree)
    return {"auto": _reduce(WarmupThenAuto(), 3)} | {case.__name__: case(rank) for case in cases}


def _results(name: str) -> list[Any]:
    return [results[name] for results in run_once(_run, 2)]


@pytest.mark.processes
def test_ranks_whose_meters_differ_see_the_same_steps_and_link() -> None:
    fast, slow = _results("_follow_the_slower_rank")
    assert slow["own_mbps"] < 0.5 < fast["own_mbps"]
    assert (fast["seen"], fast["used"], fast["readings"]) == (slow["seen"], slow["used"], slow["readings"])
    assert [(kind, step) for kind, step, _ in fast["seen"]] == [("all_reduce", n) for n in range(1, 71)]
    assert [fast["used"][step] for step in (0, 5, -1)] == ["sign", "int8", "sign"]
    assert fast["readings"][-1].rate_mbps == pytest.approx(0.008)


@pytest.mark.processes
def test_the_report_says_what_was_measured_chosen_and_saved() -> None:
    _, slow = _results("_follow_the_slower_rank")
    text, used, stats = slow["report"], slow["used"], slow["stats"]
    assert text.startswith("Rank 1 of 2 has made 70 calls in ")
    assert "Measured:\n  from rank 0: " in text
    assert f"{slow['own_mbps']:.3g} Mbit/s" in text
    assert f"  sign:block=256: {used.count('sign')} calls\n" in text
    last_change = len(used) - used[::-1].index("int8") + 1
    assert f"  ByRate, from its call {last_change}: sign:block=256 for all_reduce\nSaved:" in text
    raw_nbytes = 70 * 4 * NUMEL
    assert f"  {1 - stats['bytes_sent'] / raw_nbytes:.1%}: sent " in text
    assert f" in place of {raw_nbytes / 1e6:.2f} MB" in text


def test_a_meter_prints_its_estimate() -> None:
    meter = dance.bandwidth.LinkMeter()
    assert repr(meter) == "LinkMeter(nothing measured yet)"
    for num_bytes in [200_000_000, 1_000_000_000] * 10:
        meter.observe(num_bytes, seconds=0.02 + 8e-6 * num_bytes / 7300)
    assert repr({0: meter}) == "{0: LinkMeter(7300 Mbit/s, latency 20 ms; deliveries: 20)}"


@pytest.mark.processes
def test_a_resumed_rule_counts_on_and_its_log_can_be_replayed() -> None:
    assert _results("_resume")[0] == 2 * ["none", "none", "none", "int4", "int4"]


@pytest.mark.processes
def test_a_wrapped_rule_is_asked_once_and_hears_of_the_link() -> None:
    assert _results("_wrap")[0] == [[1, 2, 3], [False, True]]


@pytest.mark.processes
def test_a_rule_can_hand_over_to_auto() -> None:
    assert _results("auto") == 2 * [["bf16", "bf16", "int8"]]


@pytest.mark.processes
def test_ddp_and_local_sgd_follow_a_rule() -> None:
    assert _results("_train")[0] == 2 * [["1 none", "3 int4:block=256"]]


@pytest.mark.processes
def test_feedback_without_a_codec_loses_nothing() -> None:
    errors, num_auto_calls = _results("_use_feedback")[0]
    assert max(errors) < 16 * 2.0**-21  # 16 roundings of float32 values below 16
    assert num_auto_calls == 8


@pytest.mark.processes
def test_a_rule_that_chooses_by_the_rank_ends_in_an_error() -> None:
    (other_codec, uncompressed), _ = _results("_disagree")
    assert "expected codec int8:block=256, got sign" in other_codec
    assert "ranks may differ in codec" in uncompressed


def test_a_packet_sees_its_slowest_link_once_all_are_measured() -> None:
    links = [LinkEstimate(rate_mbps=rate, latency_s=0.0) for rate in (9.0, 0.25)]
    send = Send(kind="image", round=1, numel=100, links=links)
    assert (send.link, send.rate_mbps, ask(ByRate(), send).name) == (links[1], 0.25, "sign")
    unmeasured = Send(kind="image", round=1, numel=100, links=[links[0], dance.bandwidth.LinkMeter()])
    assert (unmeasured.link, unmeasured.rate_mbps) == (None, 0.0)


def test_mistakes_name_their_remedy() -> None:
    class Silent(Policy):
        def choose(self, send: Send) -> Any:
            pass

    send = Send(kind="image", round=1, numel=100)
    with pytest.raises(ValueError, match=r"Silent\.choose returned None: codec: expected a text"):
        ask(Silent(), send)
    with pytest.raises(ValueError, match=r"derive from dance\.policy\.Auto"):
        ask(type("Lazy", (Policy,), {"choose": lambda self, send: "auto"})(), send)
    with pytest.raises(NotImplementedError, match=r"implement choose\(self, send\)"):
        ask(Policy(), send)
    with pytest.raises(ValueError, match=r"define choose in a subclass of dance\.policy\.Policy"):
        dance.codec(lambda send: "int8")
    with pytest.raises(ValueError, match="a policy cannot be used here"):
        dance.encode(torch.ones(4), ByRate())
    with pytest.raises(ValueError, match="only collectives can choose"):
        dance.ErrorFeedback().encode(torch.ones(4), "w")
    with pytest.raises(ValueError, match="momentum and warmup need a sparse codec"):
        dance.ErrorFeedback(momentum=0.9)
