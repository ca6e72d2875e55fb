"""Local SGD and the DDP hook with models of many chunks: results, bytes by the kernel's count, and memory."""

from __future__ import annotations

import copy
import ctypes
import warnings
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from processes import run_once, run_ranks
from tiers import mark_released
from torch import nn

import dance
import dance.distributed as dd
from benchmarks.outside import peak_nbytes, tcp_bytes
from dance.distributed.engine.execution import submit
from dance.distributed.engine.pieces import Pieces
from dance.distributed.engine.request import Request, make_bundle
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WAYS: dict[str, dict[str, Any]] = {
    "none": {"codec": "none"},
    "int8": {"codec": "int8"},
    "int8, delay": {"codec": "int8", "delay": 1},
    "sparse": {"codec": "topk:ratio=0.01", "sync_codec": "none"},
    "low memory": {"codec": "eden:bits=1", "low_memory": True, "sync_codec": "none"},
    "low memory, delay": {"codec": "eden:bits=1", "low_memory": True, "delay": 1, "sync_codec": "none"},
    "low rank": {"codec": "eden:bits=2", "low_rank": 4, "sync_codec": "none"},
    "low rank, low memory, delay": {"low_rank": 4, "low_memory": True, "delay": 1, "sync_codec": "none"},
}
STEPS = 4


def weights() -> dict[str, torch.Tensor]:
    """Tensors that chunks and parts cut through, two of them not in the order of their shape."""
    chance = torch.Generator().manual_seed(0)
    rand = partial(torch.rand, generator=chance)
    convolution = rand(64, 50, 3, 3).to(memory_format=torch.channels_last)
    return {"a": rand(1100, 1000), "b": rand(7), "c": rand(601, 900).T, "d": convolution, "e": rand(3, 0)}


def change(rank: int, like: torch.Tensor) -> torch.Tensor:
    return 0.01 * torch.rand(like.shape, generator=torch.Generator().manual_seed(1 + rank))


def go(local: LocalSGD, tensors: dict[str, torch.Tensor], steps: int) -> None:
    changes = [change(dist.get_rank(), each) for each in tensors.values()]
    for _ in range(steps):
        torch._foreach_add_([*tensors.values()], changes)
        local.step()


@patch("dance.local_sgd.shared_model.choose_decay", lambda codec: 1.0)  # residuals then keep all
def averaged(world: int, options: dict[str, Any]) -> dict[str, Any]:
    tensors = weights()
    dist.barrier()
    before = tcp_bytes()
    local = LocalSGD(tensors, every=3, **options)
    go(local, tensors, STEPS)
    saved = copy.deepcopy((tensors, local.state_dict()))
    local.sync()
    dist.barrier()
    found = {"wire": tcp_bytes() - before, "counted": local.bytes_sent}
    first = weights()
    exact = {
        k: v.double() + STEPS * sum(change(r, v).double() for r in range(world)) / world
        for k, v in first.items()
    }
    found["error"] = max(float((tensors[k] - exact[k]).abs().max()) for k in "abcd")
    found["bits"] = [int(each.view(torch.int32).sum()) for each in tensors.values()]
    again = LocalSGD(first, every=3, **options)
    torch._foreach_copy_([*first.values()], [*saved[0].values()])
    again.load_state_dict(saved[1])
    again.sync()
    return found | {"resumed": all(map(torch.equal, first.values(), tensors.values()))}


def started(rank: int) -> tuple[int, int, bool]:
    """A large frozen layer that all ranks have, and an adapter that differs."""
    torch.manual_seed(0)
    base = nn.Linear(1000, 1000).requires_grad_(False)
    torch.manual_seed(rank)
    model = nn.Sequential(base, nn.Linear(1000, 50, bias=False))
    dist.barrier()
    before = tcp_bytes()
    local = LocalSGD(model, every=20)
    dist.barrier()
    wire = tcp_bytes() - before
    torch.manual_seed(0)
    return wire, local.bytes_sent, torch.equal(model[1].weight, nn.Linear(1000, 50, bias=False).weight)


def windows(rank: int) -> list[bool]:
    same = []
    for codec in ("int8", "eden:bits=2"):
        results = []
        for window_nbytes in (None, 1 << 16):
            x, feedback = change(rank, torch.empty(3_400_001)), dance.ErrorFeedback(codec)
            x[-1] = torch.nan if rank == 1 else 0.0
            request = Request(
                collective="all_reduce",
                inputs=[make_bundle(x, codec, "x")],
                op=dist.ReduceOp.SUM,
                async_op=True,
                feedback=feedback,
                nonfinite="zero",
                window_nbytes=window_nbytes,
            )
            work = submit(request)
            work.wait()
            same.append(work.stats().nonfinite)
            results.append(torch.cat([x, feedback.residual("x")]))
        same.append(torch.equal(*results))
    return same


def low_rank(rank: int) -> tuple[float, int]:
    """A change of rank 3 at each rank: the error of one round relative to its mean, and the bytes."""

    def of(rank: int) -> torch.Tensor:
        chance = torch.Generator().manual_seed(rank)
        return torch.randn(400, 3, generator=chance) @ torch.randn(3, 300, generator=chance)

    x, world = torch.zeros(400, 300), dist.get_world_size()
    local = LocalSGD({"x": x}, every=1, low_rank=4, codec="fp16")
    x += of(rank)
    before = dd.stats()["bytes_sent"]
    local.step()
    mean = sum(map(of, range(world))) / world
    return float((x - mean).norm() / of(0).norm()), dd.stats()["bytes_sent"] - before


def work(rank: int, world: int) -> dict[str, Any]:
    warnings.filterwarnings("error", "local_sgd")
    found = {name: averaged(world, options) for name, options in WAYS.items()}
    return found | {job.__name__: job(rank) for job in (started, windows, low_rank)}


ran = partial(run_once, work)
each_world, each_way = pytest.mark.parametrize("world", [2, 3]), pytest.mark.parametrize("way", WAYS)


@each_world
@each_way
def test_nothing_is_lost_and_all_ranks_have_the_same_bits(world: int, way: str) -> None:
    # Twenty roundings below 2. int8 leaves half a level of a change below 0.04, in each of two hops.
    bound = 20 * 2**-23 + (2 * 0.04 / 254 if way.startswith("int8") else 0.0)
    for answers in ran(world):
        assert answers[way]["error"] <= bound
        assert answers[way]["bits"] == ran(world)[0][way]["bits"]
        assert answers[way]["resumed"]


@each_world
@each_way
def test_bytes_sent_is_within_5_percent_of_the_kernels_count(world: int, way: str) -> None:
    for answers in ran(world):
        assert answers[way]["counted"] == pytest.approx(answers[way]["wire"], rel=0.05)


@each_world
def test_the_start_copies_only_what_differs(world: int) -> None:
    found = [answers["started"] for answers in ran(world)]
    assert all(equal for _, _, equal in found)
    # The adapter alone, without loss: uniform values keep their 24 bits of sign and mantissa.
    assert 3 * 50_000 < sum(wire for wire, _, _ in found) / (world - 1) < 4 * 50_000
    for wire, counted, _ in found:
        assert counted == pytest.approx(wire, rel=0.05, abs=1000)  # two barriers are on the wire, too


@each_world
def test_windows_change_no_bit(world: int) -> None:
    assert all(all(answers["windows"]) for answers in ran(world))


@pytest.mark.parametrize("world", mark_released([2, 3], 2))
def test_factors_carry_a_change_of_low_rank(world: int) -> None:
    for answers in ran(world):
        error, sent = answers["low_rank"]
        assert error <= 2 * 2**-11  # both factors are rounded to float16
        assert sent == (world - 1) * (2 * 64 + 2 * 4 * (400 + 300))  # a note, a header, the factors


@given(st.lists(st.permutations([2, 3, 4]), min_size=1, max_size=3), st.data())
def test_pieces_are_the_concatenation_of_their_tensors(shapes: list[list[int]], data: st.DataObject) -> None:
    tensors = [
        torch.arange(24.0 * k, 24.0 * k + 24).view(each).permute(2, 0, 1) for k, each in enumerate(shapes)
    ]
    expected = np.concatenate([each.numpy().ravel() for each in tensors])
    start = data.draw(st.integers(0, len(expected) - 1))
    stop = data.draw(st.integers(start + 1, len(expected)))
    pieces = Pieces(tensors)
    found = pieces.gather((start, stop))
    np.testing.assert_array_equal(found, expected[start:stop])
    pieces.scatter((start, stop), found.neg_())
    expected[start:stop] *= -1
    np.testing.assert_array_equal(np.concatenate([each.numpy().ravel() for each in tensors]), expected)


def peak(rank: int, way: str, options: dict[str, Any]) -> float:
    """Returns the peak memory of a few steps, in bytes a parameter."""
    ctypes.CDLL(None).mallopt(-3, 1 << 17)  # M_MMAP_THRESHOLD: what is freed leaves the process at once
    model = wrapped = nn.Sequential(nn.Embedding(22_000, 1024), *(nn.Linear(1024, 1024) for _ in range(24)))
    local = LocalSGD(model, **options) if way == "local" else None
    if way in ("ddp", "hook"):
        wrapped = nn.parallel.DistributedDataParallel(model)
    if way == "hook":
        dance.ddp.attach(wrapped, "int8", **options)
    for _ in range(3):  # DDP rebuilds its buckets in the second
        model.zero_grad(set_to_none=False)
        wrapped(torch.tensor([rank])).sum().backward()
        if local is not None:
            local.step()
    return peak_nbytes() / sum(each.numel() for each in model.parameters())


@pytest.mark.parametrize(
    ("base", "way", "options", "most"),
    [
        ("plain", "local", [{"every": 1}, {"every": 1, "low_memory": True}], [9, 4]),
        ("ddp", "hook", [{}], [9]),
    ],
)
@pytest.mark.exhaustive
def test_peak_memory(base: str, way: str, options: list[dict[str, Any]], most: list[int]) -> None:
    without = run_ranks(peak, 2, base, {})[0]
    for each, limit in zip(options, most, strict=True):
        assert run_ranks(peak, 2, way, each)[0] - without <= limit
