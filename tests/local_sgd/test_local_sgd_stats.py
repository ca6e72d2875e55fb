"""`LocalSGD.stats`, and the warning that a rank mostly waits."""

from __future__ import annotations

import math
import re
import warnings
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from clocks import stopped_clock
from processes import run_once
from torch import nn

import dance
from benchmarks.outside import tcp_bytes
from dance.distributed.engine import execution
from dance.distributed.transports.gloo import receiver
from dance.distributed.transports.gloo.wire import Wire
from dance.local_sgd import LocalSGD, rounds, wait_timer, waiting
from dance.local_sgd.message import Costs

SIDE, STEPS = 300, 8
STEP_S, LATE_S = 1 / 32, 1 / 4
UPDATES = ("equal", "unrelated")


def _trained(rank: int, updates: str, **options: Any) -> LocalSGD:
    model = nn.Linear(SIDE, SIDE, bias=False)
    local = LocalSGD(model, **{"every": 4, "codec": "none", **options})
    torch.manual_seed(0 if updates == "equal" else rank)
    for _ in range(STEPS):
        model.weight.data += 0.01 * torch.randn(SIDE, SIDE)
        local.step()
    return local


def _bytes_of_ddp() -> int:
    """What the kernel counts while DDP takes as many steps."""
    ddp = nn.parallel.DistributedDataParallel(nn.Linear(SIDE, SIDE, bias=False))
    dist.barrier()
    before = tcp_bytes()
    for _ in range(STEPS):
        ddp(torch.ones(SIDE)).sum().backward()
    dist.barrier()
    return tcp_bytes() - before


def _with_a_slow_rank(patience_s: float) -> tuple[dict[str, Any], list[str]]:
    """On this rank's clock a step takes STEP_S, and the last rank begins each message LATE_S later."""
    local = LocalSGD(nn.Linear(2, 2), every=1)
    late_peers: set[int] = set()
    wait_for_message = Wire.wait_for_message

    def wait(wire: Wire, work: dist.Work, collective: str, operation: str, peer: int) -> None:
        wait_for_message(wire, work, collective, operation, peer)
        if peer in late_peers:
            late_peers.remove(peer)
            clock.now_s += LATE_S

    with (
        stopped_clock(execution, receiver, wait_timer, waiting) as clock,
        patch.object(Wire, "wait_for_message", wait),
        patch.object(rounds, "Costs", partial(Costs, began_s=clock.now_s)),
        patch.object(rounds, "_PATIENCE_S", patience_s),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        for _ in range(STEPS):
            clock.now_s += STEP_S
            late_peers.add(dist.get_world_size() - 1)
            local.step()
    return local.stats(), [str(each.message) for each in caught]


def _figures(rank: int, world: int) -> dict[Any, Any]:
    found: dict[Any, Any] = {(kind, 0): _trained(rank, kind).stats() for kind in UPDATES}
    found |= {(kind, 1): _trained(rank, kind, delay=1).stats() for kind in UPDATES}
    found["policy"] = _trained(rank, "equal", codec=dance.policy.Fixed("int4")).stats()
    found["ddp"] = _bytes_of_ddp()

    local = _trained(rank, "unrelated", delay=2)
    state, fresh = local.state_dict(), LocalSGD(nn.Linear(SIDE, SIDE, bias=False), every=4, delay=2)
    found["fresh"] = fresh.stats()
    fresh.load_state_dict(state)
    found["resumed"] = local.stats(), fresh.stats()
    fresh.load_state_dict({k: v for k, v in state.items() if k != "steps" and not k.startswith("part")})
    found["old"] = fresh.stats()
    for _ in range(3 * rank):  # a collective would hang, or confuse the next one
        local.stats()
    local.sync()
    return found | {"patient": _with_a_slow_rank(1e9), "slow": _with_a_slow_rank(0.0)}


@pytest.mark.processes
@pytest.mark.parametrize("world", [2, 3])
class TestStats:
    def test_ddp_bytes_are_those_that_ddp_sends(self, world: int) -> None:
        for found in run_once(_figures, world):
            stats = found["equal", 0]
            assert (stats["steps"], stats["rounds"], stats["every"], stats["delay"]) == (STEPS, 2, 4, 0)
            assert stats["ddp_bytes"] == pytest.approx(found["ddp"], rel=0.01)  # framing
            assert stats["link_mbps"] > 0.0

    def test_drift_tells_equal_updates_from_unrelated_ones(self, world: int) -> None:
        for found in run_once(_figures, world):
            assert max(found["equal", delay]["drift"] for delay in (0, 1)) < 1e-5
            # Norms of 4,096 normal values deviate by 1 / sqrt(2 * 4096) = 1.1 %.
            for delay in (0, 1):
                assert found["unrelated", delay]["drift"] == pytest.approx(math.sqrt(1 - 1 / world), rel=0.05)

    def test_the_codec_is_the_one_that_a_policy_chose(self, world: int) -> None:
        assert {found["policy"]["codec"] for found in run_once(_figures, world)} == {str(dance.codec("int4"))}

    def test_counts_survive_a_resume_and_nothing_is_measured_before_a_message(self, world: int) -> None:
        for found in run_once(_figures, world):
            assert [found["fresh"][key] for key in ("drift", "link_mbps", "ddp_bytes")] == [None, None, 0]
            before, after = found["resumed"]
            assert before["ddp_bytes"] == after["ddp_bytes"] == found["old"]["ddp_bytes"] > 0

    def test_a_rank_that_mostly_waits_warns_once(self, world: int) -> None:
        found = run_once(_figures, world)[0]
        stats, (text,) = found["slow"]
        assert stats["wait_s"] == STEPS * LATE_S
        # Ranks wait for 8 of 9 parts of the time.
        assert re.search(rf"89% of the time; rank {world - 1} is slower.* a delay and extra_steps", text)
        assert found["patient"][1] == []
