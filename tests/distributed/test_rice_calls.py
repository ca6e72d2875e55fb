"""`rice` in every collective and in DDP: with `error` over gloo, and with `bits` also as NCCL sends it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import run_once
from torch.nn.parallel import DistributedDataParallel

import dance.ddp
import dance.distributed as dd
from dance.distributed.engine.group import get_group_and_state

pytestmark = pytest.mark.processes

WORLD, NUMEL, STEPS = 3, 20_000, 16
# The codec, whether the group has gloo, and the error of one encode of normal values.
WAYS = {
    "error": ("rice:error=0.02", True, 0.02),
    "stochastic error": ("rice:error=0.2,rounding=stochastic", True, 0.2),
    "bits": ("rice:bits=6", True, 0.024),
    "bits without gloo": ("rice:bits=4,rounding=stochastic", False, 0.14),
}
DDP_CODECS = ("rice:error=0.5", "rice:bits=2", "rice:bits=2,rounding=stochastic")
HAS_RESIDUAL = {  # by codec and the option `feedback`
    ("rice:error=0.5", None): True,
    ("rice:error=0.5", False): False,
    ("rice:error=0.5,rounding=stochastic", None): False,
    ("rice:error=0.5,rounding=stochastic", True): True,
}


def run_collectives(rank: int, calls: Any, **options: Any) -> dict[str, torch.Tensor]:
    """``calls`` is dance.distributed or torch.distributed."""
    wide = torch.randn(WORLD * NUMEL, generator=torch.Generator().manual_seed(rank))
    narrow = wide[:NUMEL]
    outs = {name: wide.clone() for name in ("all_reduce", "async", "broadcast", "all_gather", "all_to_all")}
    outs["reduce_scatter"] = torch.empty(NUMEL)
    calls.all_reduce(outs["all_reduce"], **options)
    calls.all_reduce(outs["async"], async_op=True, **options).wait()
    calls.broadcast(outs["broadcast"], src=1, **options)
    calls.all_gather_into_tensor(outs["all_gather"], narrow, **options)
    calls.all_to_all_single(outs["all_to_all"], wide, **options)
    calls.reduce_scatter_tensor(outs["reduce_scatter"], wide, **options)
    if calls is dist:
        return {**outs, "neighbors": outs["all_gather"].view(WORLD, -1)[rank - 1], "coalesced": outs["async"]}
    outs["neighbors"] = torch.empty(NUMEL)
    sources = [(rank - 1) % WORLD]
    dd.neighbor_exchange([outs["neighbors"]], narrow, [(rank + 1) % WORLD], sources=sources, **options)
    outs["coalesced"] = wide.clone()
    dd.all_reduce_coalesced(list(outs["coalesced"].split(25_000)), min_bytes=0, **options)
    return outs


def average_steps(rank: int, codec: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the mean of what DDP makes of the same gradient in each step, and the true mean."""
    gradient = torch.randn(100, 200, generator=torch.Generator().manual_seed(rank))
    ddp = DistributedDataParallel(torch.nn.Linear(100, 200, bias=False))
    dance.ddp.attach(ddp, codec, min_bytes=0)
    total = torch.zeros(200, 100)
    for _ in range(STEPS):
        ddp.zero_grad()
        ddp(torch.eye(100)).mul(gradient).sum().backward()
        total += ddp.module.weight.grad
    dist.all_reduce(gradient)
    return total / STEPS, gradient.T / WORLD


def keeps_residual(codec: str, feedback: bool | None) -> bool:
    ddp = DistributedDataParallel(torch.nn.Linear(100, 200, bias=False))
    state = dance.ddp.attach(ddp, codec, min_bytes=0, feedback=feedback)
    ddp(torch.randn(4, 100)).square().sum().backward()
    return state.residuals.has_residual("weight")


def work(rank: int, world: int) -> dict[str, Any]:
    found: dict[str, Any] = {codec: average_steps(rank, codec) for codec in DDP_CODECS}
    found["residuals"] = {options: keeps_residual(*options) for options in HAS_RESIDUAL}
    found["torch"] = run_collectives(rank, dist)
    _, state = get_group_and_state(None)
    for name, (codec, has_gloo, _) in WAYS.items():
        state.has_gloo = has_gloo
        found[name] = run_collectives(rank, dd, codec=codec)
    return found


@pytest.mark.parametrize("way", WAYS)
def test_every_collective_is_within_the_error_and_ranks_agree(way: str) -> None:
    ranks = run_once(work, WORLD)
    _, _, error = WAYS[way]
    for found in ranks:
        for name, exact in found["torch"].items():
            # A sum is encoded twice, with independent errors.
            assert 0 < (found[way][name] - exact).norm() < 2**0.5 * error * exact.norm(), name
        for name in ("all_reduce", "async", "coalesced", "broadcast", "all_gather"):
            assert torch.equal(found[way][name], ranks[0][way][name]), name


@pytest.mark.parametrize("codec", DDP_CODECS)
def test_the_errors_of_ddp_cancel_over_steps(codec: str) -> None:
    """By error feedback, or by fresh noise: one step errs by 0.5 to 1, and 16 by a quarter of that."""
    ranks = run_once(work, WORLD)
    for found in ranks:
        mean, exact = found[codec]
        assert (mean - exact).norm() < 0.25 * exact.norm()
        assert torch.equal(mean, ranks[0][codec][0])


def test_ddp_has_no_feedback_for_stochastic_rounding_unless_asked() -> None:
    for found in run_once(work, WORLD):
        assert found["residuals"] == HAS_RESIDUAL
