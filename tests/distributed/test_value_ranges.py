"""Means whose sums overflow, and `auto` at any scale of values. The oracle is arithmetic in float64."""

from __future__ import annotations

from functools import partial
from itertools import product

import pytest
import simulated_gpu
import simulated_ranks
import torch
import torch.distributed as dist
from processes import run_ranks
from sharded_net import fsdp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import dance
import dance.distributed as dd
import dance.fsdp
from dance.gan.attached.base.codecs import LIMITS
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.headers import Arrival
from dance.local_sgd import LocalSGD
from dance.policy import Auto, Fixed, Send

pytestmark = pytest.mark.processes
NUMEL = 3 << 16
CODECS = ("none", "bf16", "int8", "topk:ratio=1", "auto", "lossless", "threshold:value=1")
FLOAT16_CODECS = ("fp16", "topk:ratio=1,values=fp16", "threshold:value=40000,values=fp16")
MEANS = (
    *product(FLOAT16_CODECS, [torch.float32], [6e4]),
    ("threshold:value=0.75", torch.float32, 1.0),  # divided values would fall below it
    *product((*CODECS, "fp16"), [torch.float16], [6e4]),
    *product(CODECS, [torch.float32, torch.bfloat16], [3e38]),
    ("none", torch.float16, 3e-6),  # a division before the sum would cost these two of their six bits
)


def _measure_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return float((actual.cpu().double() - expected).norm() / expected.norm())


def _draw_shares(world: int) -> torch.Tensor:
    return torch.empty(world, NUMEL).uniform_(0.8, 1.0, generator=torch.Generator().manual_seed(0))


def _find_wrong_means(rank: int, world: int, sites: list[list[int]] | None, device: str = "cpu") -> list[str]:
    shares = _draw_shares(world)
    wrong = []
    for codec, dtype, scale in MEANS:
        if device == "cuda" and (scale < 1 or codec.startswith("threshold")):
            continue  # NCCL divides first, and takes no packets of varying size
        inputs = (scale * shares).to(dtype)
        expected = inputs.double().mean(0)
        calls = {"first": {}, "repeated": {}, "asynchronous": {"async_op": True}}
        if codec in ("fp16", "int8", "lossless"):
            calls["feedback"] = {"feedback": dance.ErrorFeedback(codec), "key": "x"}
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
        limit = 0.02 if sites or codec == "auto" else 0.01  # auto may use its whole bound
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


def _average_extremes(rank: int) -> None:
    tiny = 2.0**-149
    for numel in (1, NUMEL):  # one-shot and two-shot
        expected = torch.tensor([tiny, 3 * tiny, 2.0**127, -torch.inf, torch.nan]).repeat(numel)
        x = expected.clone()
        dd.all_reduce(x, dist.ReduceOp.AVG, codec="lossless", min_bytes=0)
        torch.testing.assert_close(x, expected, rtol=0, atol=0, equal_nan=True)


def test_a_lossless_mean_keeps_subnormal_numbers_beside_huge_ones() -> None:
    run_ranks(_average_extremes, 3)


def _find_wrong_gradients(rank: int) -> list[str]:
    """Each row of the weight has the input as its gradient. A last, uncompressed step sends the residuals."""
    inputs = 6e4 * _draw_shares(4)
    expected = inputs.double().mean(0)
    wrong = []
    for mesh_shape in ((2, 2), (4, 1)):
        mesh = init_device_mesh("cpu", mesh_shape, mesh_dim_names=("replica", "shard"))
        for codec in (*FLOAT16_CODECS, Fixed("fp16")):
            model = fsdp.fully_shard(nn.Linear(NUMEL, 2, bias=False), mesh=mesh)
            compression = dance.fsdp.attach(model, codec)
            for step, limit in enumerate((1e-3, 1e-3, 1e-6), start=1):
                if step == 3:
                    compression.codec = dance.codec("none")
                model(inputs[rank]).sum().backward()
                error = _measure_error(model.weight.grad.full_tensor(), step * expected.expand(2, -1))
                if not error < limit:
                    wrong.append(f"{mesh_shape} {codec} step {step}: {error:.2g}")
    return wrong


def test_hsdp_averages_gradients_whose_sum_exceeds_float16() -> None:
    wrong = run_ranks(_find_wrong_gradients, 4)
    assert not any(wrong), str(wrong[0])


def _find_wrong_weights(rank: int) -> list[str]:
    cases = [*product(FLOAT16_CODECS, [6e4]), *product(("none", "int8", "lossless"), [3e38])]
    wrong = []
    for sites, (codec, scale) in product((None, [[0, 1], [2, 3]]), cases):
        updates = scale * _draw_shares(4)
        weight = nn.Parameter(torch.zeros(NUMEL))
        averaging = partial(torch.optim.SGD, lr=1.0) if codec.startswith("topk") else None
        local = LocalSGD({"weight": weight}, every=1, codec=codec, group=sites, outer_optimizer=averaging)
        weight.detach().add_(updates[rank])
        local.step()
        error = _measure_error(weight.detach(), updates.double().mean(0))
        local.close()
        if not error < 0.01:
            wrong.append(f"{sites} {codec}: {error:.2g}")
    return wrong


def test_local_sgd_averages_updates_whose_sum_overflows() -> None:
    wrong = run_ranks(_find_wrong_weights, 4)
    assert not any(wrong), str(wrong[0])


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
