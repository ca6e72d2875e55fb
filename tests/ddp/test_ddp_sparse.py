"""Sparse gradients of DDP among several ranks: owners of shards add them up and encode the sums again."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from collective_oracle import all_reduce
from processes import run_once
from torch.nn.parallel import DistributedDataParallel

import dance.ddp

pytestmark = pytest.mark.processes

SHAPE, STEPS = (30, 30), 8  # among four ranks three shards of 256 elements and one of 132
CODECS = ("topk:ratio=0.0625,values=sign", "topk:ratio=0.03", "dgc:ratio=0.05")
LARGE = (512, 512)


def gradient(rank: int, step: int, shape: tuple[int, int] = SHAPE) -> np.ndarray:
    """Partly the same in each step, so that residuals grow."""
    steady, noise = (np.random.default_rng([rank, seed]).standard_normal(shape) for seed in (0, 1 + step))
    return ((1.0 + rank) * (steady + noise)).astype(np.float32)


def work(rank: int, world: int) -> dict[str, Any]:
    found: dict[str, Any] = {
        codec: train(codec, [gradient(rank, k) for k in range(STEPS)]) for codec in CODECS
    }
    return {**found, "large": train(CODECS[0], [gradient(rank, 0, LARGE)])[2]}


def train(codec: str, gradients: list[np.ndarray]) -> tuple[list[np.ndarray], np.ndarray, int]:
    """What DDP makes of the gradients, what this rank keeps at the end, and the bytes that it sent."""
    height, width = gradients[0].shape
    ddp = DistributedDataParallel(torch.nn.Linear(width, height, bias=False))
    state = dance.ddp.attach(ddp, codec, min_bytes=0)
    applied = []
    for each in gradients:
        ddp.zero_grad()
        ddp(torch.eye(width)).mul(torch.from_numpy(each.T)).sum().backward()
        applied.append(ddp.module.weight.grad.numpy().copy())
    residual = state.residuals.residual("weight")
    assert residual is not None
    return applied, residual.numpy().reshape(height, width).copy(), state.stats()["bytes_sent"]


ran = partial(run_once, work)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("world", [2, 4])
def test_gradients_residuals_and_bytes_are_those_of_the_oracle(codec: str, world: int) -> None:
    residuals, sent = [np.zeros(SHAPE, np.float32).ravel()] * world, np.zeros(world, int)
    expected = []
    for step in range(STEPS):
        shares = [gradient(rank, step).ravel() / np.float32(world) for rank in range(world)]
        step_ = all_reduce(codec, shares, residuals=residuals, two_hops=True)
        residuals = step_.residuals
        sent += step_.sent
        expected.append(step_.output.reshape(SHAPE))
    for rank, answers in enumerate(ran(world)):
        applied, residual, num_bytes = answers[codec]
        np.testing.assert_array_equal(applied, expected)
        np.testing.assert_array_equal(residual, residuals[rank].reshape(SHAPE))
        assert num_bytes == sent[rank]


def test_what_the_busiest_rank_sends_does_not_grow_with_their_number() -> None:
    two, four = (max(answers["large"] for answers in ran(world)) for world in (2, 4))
    assert four < 1.2 * two
