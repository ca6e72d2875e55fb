"""Local SGD with a sparse codec learns the digits of scikit-learn as well as data-parallel training does."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from processes import run_ranks
from sklearn.datasets import load_digits

from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SEEDS, RANKS, EVERY, ROUNDS, BATCH = 3, 4, 10, 100, 16
TESTED = 360


def images() -> tuple[torch.Tensor, torch.Tensor]:
    digits = load_digits()
    order = torch.randperm(len(digits.target), generator=torch.Generator().manual_seed(0))
    return torch.tensor(digits.data, dtype=torch.float32)[order] / 16, torch.tensor(digits.target)[order]


def network() -> dict[str, torch.Tensor]:
    """The weights of a network for each seed, which are trained side by side."""
    generator = torch.Generator().manual_seed(0)
    shapes = {"0": (64, 64), "1": (64, 10)}
    weights = {name: torch.randn(SEEDS, *shape, generator=generator) / 6 for name, shape in shapes.items()}
    return {name: each.requires_grad_() for name, each in weights.items()}


def logits(weights: dict[str, torch.Tensor], x: torch.Tensor) -> torch.Tensor:
    return torch.relu(x @ weights["0"]) @ weights["1"]


def train(weights: dict[str, torch.Tensor], rank: int, ranks: int) -> Iterator[None]:
    """Steps of Adam on this rank's share of the images, or on all with the batches of all ranks in one."""
    x, y = (each[TESTED:][rank::ranks] for each in images())
    optimizer = torch.optim.Adam(weights.values(), lr=3e-3)
    generator = torch.Generator().manual_seed(rank)
    for _ in range(EVERY * ROUNDS):
        batch = torch.randint(len(x), (SEEDS, BATCH * RANKS // ranks), generator=generator)
        optimizer.zero_grad()
        given = logits(weights, x[batch]).flatten(0, 1)
        (SEEDS * torch.nn.functional.cross_entropy(given, y[batch].flatten())).backward()
        optimizer.step()
        yield


def accuracy(weights: dict[str, torch.Tensor]) -> float:
    x, y = (each[:TESTED] for each in images())
    with torch.no_grad():
        return float((logits(weights, x).argmax(-1) == y).float().mean())


def learn(rank: int) -> float:
    weights = network()
    local = LocalSGD(weights, every=EVERY, delay=2, codec="topk:ratio=0.015625,values=sign")
    for _ in train(weights, rank, RANKS):
        local.step()
    local.sync()
    return accuracy(weights)


@pytest.mark.exhaustive
def test_it_comes_within_a_point_of_data_parallel_training(one_thread: None) -> None:
    weights = network()
    for _ in train(weights, 0, 1):
        pass
    ours = run_ranks(learn, RANKS)
    assert len(set(ours)) == 1
    assert ours[0] > accuracy(weights) - 0.01
