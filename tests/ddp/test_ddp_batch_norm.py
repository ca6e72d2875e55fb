"""``batch_norm="all-ranks"`` of the DDP hook, against plain BatchNorm on the joined batch of three ranks."""

from __future__ import annotations

import copy
import warnings
from functools import partial
from typing import Any

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from simulated_ranks import on_gpu
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import dance.ddp
from dance.batch_norm import offset

pytestmark = pytest.mark.processes
RANKS = 3


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 64), nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 64))


def make_batch(rank: int) -> Tensor:
    return torch.arange(32.0).view(8, 4).mul(1 + rank).sin() + rank


def compute_gradient(model: nn.Module, batch: Tensor) -> Tensor:
    model.zero_grad()
    (model(batch).float() - batch[:, :1]).square().mean().backward()
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).cpu()


def find_errors(rank: int, way: str) -> tuple[float, float]:
    """Returns the relative error of the gradient in the first step, and after the offsets have settled."""
    offset._RATE = 1.0
    expected = compute_gradient(make_model(), torch.cat([make_batch(rank) for rank in range(RANKS)]))
    ddp = DistributedDataParallel(make_model())
    wrapped = torch.compile(ddp, backend="eager") if way == "compiled" else ddp
    dance.ddp.attach(wrapped, "none", batch_norm="all-nodes")
    errors = []
    for _ in range(12):
        with torch.autocast("cpu", enabled=way == "bfloat16", cache_enabled=False):
            found = compute_gradient(wrapped, make_batch(rank))
        errors.append(float((found - expected).norm() / expected.norm()))
    return errors[0], errors[-1]


@pytest.mark.parametrize(
    "way", ["plain", *(pytest.param(way, marks=pytest.mark.slow) for way in ("bfloat16", "compiled", "gpu"))]
)
def test_the_gradient_settles_at_that_of_the_joined_batch(way: str) -> None:
    job = partial(find_errors, way=way)
    if way == "gpu":
        simulated_gpu.require()
        job = partial(on_gpu, job)
    for first_error, last_error in run_ranks(job, RANKS):
        assert first_error > 0.5
        assert last_error < (8 * 2**-8 if way == "bfloat16" else 100 * 2**-23)


def discriminate(rank: int, is_loop: bool) -> None:
    """Each call has a backward pass, and so is a step. Rank 0 has a script of its own."""
    warnings.filterwarnings("ignore" if is_loop else "error", "dance")
    ddp = DistributedDataParallel(nn.BatchNorm1d(4))
    dance.ddp.attach(ddp, "none", batch_norm="all-ranks")
    reals = [make_batch(each) for each in range(RANKS)]
    fakes = [-batch for batch in reals]

    def judge(batches: list[Tensor]) -> Tensor:
        scores = ddp(batches[rank])
        scores.sum().backward()
        return scores

    for _ in range(30 if is_loop else 7):
        if is_loop:
            found = [judge(batches) for batches in (reals, fakes)]
        elif rank == 0:
            found = [judge(reals)]
            found.append(judge(fakes))
        else:
            found = [judge(reals), judge(fakes)]
    for scores, batches in zip(found, (reals, fakes), strict=True):
        expected = nn.BatchNorm1d(4)(torch.cat(batches)).chunk(RANKS)[rank]
        torch.testing.assert_close(scores, expected)


@pytest.mark.parametrize("is_loop", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_real_and_generated_batches_stay_apart(is_loop: bool) -> None:
    run_ranks(discriminate, RANKS, is_loop)


def resume(rank: int, codec: str) -> list[Any]:
    def train(steps: int, saved: Any = None) -> Any:
        ddp = DistributedDataParallel(make_model())
        optimizer = torch.optim.SGD(ddp.parameters(), 0.05)
        state = dance.ddp.attach(ddp, codec, optimizer=optimizer, min_bytes=0, batch_norm="all-ranks")
        for owner, owner_state in zip((ddp, state), saved or (), strict=False):
            owner.load_state_dict(owner_state)
        while state.step < steps:
            compute_gradient(ddp, make_batch(rank))
            optimizer.step()
        return copy.deepcopy((ddp.state_dict(), state.state_dict()))

    saved = train(7)
    assert "batch_norm" in saved[1]
    return [train(13)[0], train(13, saved)[0]]


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int8", "lowrank:bits=4"])
def test_a_run_resumes_bit_for_bit(codec: str) -> None:
    for uninterrupted, resumed in run_ranks(resume, RANKS, codec):
        torch.testing.assert_close(resumed, uninterrupted, rtol=0, atol=0)


def test_an_unknown_setting_is_refused() -> None:
    with pytest.raises(ValueError, match=r"'local' or 'all-ranks', .* got 'all-sites'"):
        dance.ddp.CompressionState("int8", batch_norm="all-sites")
