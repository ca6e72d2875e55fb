"""Properties that every collective has: it works in inference mode, and reports the bytes that TCP counts."""

from __future__ import annotations

import itertools
import socket
import struct
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import run_once

import dance.distributed as dd
from dance.base.tcp.connection import tcp_sockets

pytestmark = pytest.mark.processes
WORLD, NUMEL = 3, 3 << 16
AVG = dist.ReduceOp.AVG


def _calls(rank: int) -> dict[str, tuple[Callable[..., Any], list[torch.Tensor]]]:
    """Returns each call, with the tensors that it writes."""
    torch.manual_seed(rank)
    x, y, turned, wide = (
        torch.randn(NUMEL),
        torch.randn(NUMEL),
        torch.randn(256, 768).T,
        torch.randn(WORLD * NUMEL),
    )
    share, gathered, rows = torch.zeros(NUMEL), torch.zeros(WORLD * NUMEL), [x.clone() for _ in range(WORLD)]
    given, taken = [(k + 1) * NUMEL // 6 for k in range(WORLD)], [(rank + 1) * NUMEL // 6] * WORLD
    uneven = torch.zeros(sum(taken))
    return {
        "all_reduce": (lambda **how: dd.all_reduce(x, AVG, **how), [x]),
        "all_reduce with strides": (lambda **how: dd.all_reduce(turned, AVG, **how), [turned]),
        "all_reduce_coalesced": (lambda **how: dd.all_reduce_coalesced([x, y], **how), [x, y]),
        "all_gather": (lambda **how: dd.all_gather(rows, x, **how), rows),
        "all_gather_into_tensor": (lambda **how: dd.all_gather_into_tensor(gathered, x, **how), [gathered]),
        "reduce_scatter_tensor": (lambda **how: dd.reduce_scatter_tensor(share, wide, AVG, **how), [share]),
        "broadcast": (lambda **how: dd.broadcast(y, 1, **how), [y]),
        "all_to_all_single": (lambda **how: dd.all_to_all_single(gathered, wide, **how), [gathered]),
        "all_to_all_single, uneven": (
            lambda **how: dd.all_to_all_single(uneven, x, taken, given, **how),
            [uneven],
        ),
    }


def _results(rank: int, **how: Any) -> dict[str, torch.Tensor]:
    found = {}
    for name, (call, written) in _calls(rank).items():
        if (work := call(**how)) is not None:
            work.wait()
        found[name] = torch.cat([each.flatten() for each in written])
    return found


def _differing_in_inference_mode(rank: int) -> list[object]:
    found: list[object] = []
    for codec, group in itertools.product(("int8", "none"), (None, [[0, 1], [2]])):
        expected = _results(rank, codec=codec, group=group)
        with torch.inference_mode():
            got = _results(rank, codec=codec, group=group, async_op=True)
        found += [(name, codec, group) for name in got if not torch.equal(got[name], expected[name])]
    return found


def _tcp_received() -> int:
    infos = (each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256) for each in tcp_sockets())
    return sum(struct.unpack_from("Q", each, 128)[0] for each in infos)  # tcpi_bytes_received


def _traffic(rank: int) -> dict[tuple[str, str], tuple[int, int, int]]:
    """Returns the bytes that each call reports as sent and as received, and those that TCP received."""
    found = {}
    for codec, (name, (call, _)) in itertools.product(("int8", "none"), _calls(rank).items()):
        dist.barrier()
        before, counted = dd.stats(), _tcp_received()
        dist.barrier()
        call(codec=codec)
        dist.barrier()
        sent, received = (dd.stats()[key] - before[key] for key in ("bytes_sent", "bytes_received"))
        found[name, codec] = sent, received, _tcp_received() - counted
    return found


def _work(rank: int, world: int) -> dict[str, Any]:
    traffic = _traffic(rank) if sys.platform == "linux" else {}
    return {"traffic": traffic, "inference": _differing_in_inference_mode(rank)}


@pytest.mark.slow
def test_asynchronous_calls_in_inference_mode_give_the_results_of_synchronous_ones() -> None:
    assert [each["inference"] for each in run_once(_work, WORLD)] == [[]] * WORLD


@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's counters")
def test_each_rank_reports_the_bytes_that_tcp_counts() -> None:
    ranks = [each["traffic"] for each in run_once(_work, WORLD)]
    assert len(ranks[0]) == 18
    for call in ranks[0]:
        assert sum(each[call][0] for each in ranks) == sum(each[call][1] for each in ranks), call
        for _, received, counted in (each[call] for each in ranks):
            assert 0 <= counted - received < 8192, call  # gloo's framing and the barriers
