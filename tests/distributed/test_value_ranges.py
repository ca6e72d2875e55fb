"""Means whose sums overflow, and `auto` at any scale of values. The oracle is arithmetic in float64."""

from __future__ import annotations

from itertools import product

import pytest
import simulated_gpu
import simulated_ranks
import torch
import torch.distributed as dist
from processes import run_ranks

import dance
import dance.distributed as dd
from dance.gan.attached.base.codecs import LIMITS
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.headers import Arrival
from dance.policy import Auto, Send

pytestmark = pytest.mark.processes
NUMEL = 3 << 16
CODECS = ("none", "bf16", "int8", "topk:ratio=1", "auto")
MEANS = (
    ("fp16", torch.float32, 6e4),
    *product((*CODECS, "fp16", "lossless", "threshold:value=1"), [torch.float16], [6e4]),
    *product(CODECS, [torch.float32, torch.bfloat16], [3e38]),
    ("none", torch.float16, 3e-6),  # a division before the sum would cost these two of their six bits
)


def _measure_error(found: torch.Tensor, expected: torch.Tensor) -> float:
    return float((found.cpu().double() - expected).norm() / expected.norm())


def _find_wrong_means(rank: int, world: int, sites: list[list[int]] | None, device: str = "cpu") -> list[str]:
    shares = torch.empty(world, NUMEL).uniform_(0.8, 1.0, generator=torch.Generator().manual_seed(0))
    wrong = []
    for codec, dtype, scale in MEANS:
        if device == "cuda" and (scale < 1 or codec.startswith("threshold")):
            continue  # NCCL divides first, and takes no packets of varying size
        inputs = (scale * shares).to(dtype)
        expected = inputs.double().mean(0)
        calls = {"first": {}, "repeated": {}, "asynchronous": {"async_op": True}}
        if codec in ("fp16", "int8"):
            calls["feedback"] = {"feedback": dance.ErrorFeedback(codec)}
        errors = {}
        for name, options in calls.items():
            x = inputs[rank].to(device, copy=True)
            if work := dd.all_reduce(x, dist.ReduceOp.AVG, sites, codec=codec, **options):
                work.wait()
            errors[name] = _measure_error(x, expected)
        x = inputs[rank].to(device, copy=True)
        shard = x.new_empty(NUMEL // world)
        dd.reduce_scatter_tensor(shard, x, dist.ReduceOp.AVG, sites, codec=codec)
        assert torch.equal(x.cpu(), inputs[rank])
        errors["scattered"] = _measure_error(shard, expected.chunk(world)[rank])
        limit = 0.01 if sites is None else 0.02
        wrong += [
            f"{codec} {dtype} {name}: {error:.2g}" for name, error in errors.items() if not error < limit
        ]
    return wrong


def _check_means(rank: int, world: int) -> None:
    layouts = [None, [[0, 1], list(range(2, world))]] if world > 2 else [None]
    wrong = [_find_wrong_means(rank, world, sites) for sites in layouts]
    assert not any(wrong), str(wrong)


@pytest.mark.parametrize("world", [2, 3, 4])
def test_a_mean_that_fits_its_type_is_right(world: int) -> None:
    run_ranks(_check_means, world, world)


def _find_wrong_means_on_gpus(rank: int, world: int) -> list[str]:
    simulated_ranks.start(default_device=False)
    return _find_wrong_means(rank, world, None, "cuda") + simulated_gpu.faults()


@pytest.mark.slow
def test_a_mean_that_fits_its_type_is_right_over_nccl() -> None:
    simulated_gpu.require()
    assert run_ranks(_find_wrong_means_on_gpus, 3, 3) == [[]] * 3


@pytest.mark.parametrize("kind", LIMITS)
def test_gan_messages_have_the_same_error_at_any_scale(kind: str) -> None:
    noise = torch.randn(1024, 16, generator=torch.Generator().manual_seed(0))
    for codec in LIMITS[kind].ladder:
        errors = []
        for scale in (1.0, 1e-30, 1e-8, 1e6, 1e30):
            x = scale * noise
            header, data = ColumnCodec(kind, codec, seed=0).encode(x)
            arrival = Arrival(header, memoryview(data), torch.empty_like(x))
            ColumnCodec.decode(arrival)
            errors.append(_measure_error(arrival.tensor, x.double()))
        assert max(errors) <= 1.1 * errors[0], codec


@pytest.mark.parametrize(
    "send",
    [
        Send(kind="all_reduce", round=1, numel=NUMEL, world=2),
        Send(kind="all_reduce", round=1, numel=NUMEL, world=2, feedback=True),
        Send(kind="gossip", round=1, numel=NUMEL),
    ],
)
def test_each_candidate_has_its_stated_error_at_any_scale(send: Send) -> None:
    noise = torch.randn(NUMEL, generator=torch.Generator().manual_seed(0))
    for row, scale in product(Auto().explain(send).rows, (1e-30, 1e-20, 1e-8, 1e6, 1e20, 1e30)):
        x = scale * noise
        error = _measure_error(dance.decode(dance.encode(x, row.codec)), x.double())
        assert error <= 1.15 * row.error, (row.codec, scale)
