"""The tasks of the race: small models with real data."""

from __future__ import annotations

import sysconfig
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

import dance.race
from dance.race import Task


def split_examples(task: Task, workers: int, *, by_class: bool, seed: int) -> list[Tensor]:
    """Returns the example indices of each worker: a random split, or one sorted by class."""
    inputs, labels = task.train
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(seed))
    if by_class and labels.ndim > 1:
        raise ValueError(f"race: {task.name} has no classes; leave --by-class out")
    if by_class:
        order = order[labels[order].argsort(stable=True)]
    return [*order.tensor_split(workers)]


def _fashion() -> Task:
    from dance.data import load

    data = load("fashion-mnist")
    assert data.labels is not None
    assert data.test_labels is not None
    return Task(
        name="fashion-mnist",
        model=lambda: nn.Sequential(
            # Strides, as pooling takes twice the time.
            *(nn.Conv2d(1, 8, 5, stride=2, padding=2), nn.ReLU()),
            *(nn.Conv2d(8, 16, 3, stride=2, padding=1), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10)),
        ),
        train=(data.images, data.labels),
        test=(data.test_images[:2000], data.test_labels[:2000]),
        batch=16,
        steps=1000,
    )


_BYTES, _WIDTH = 32, 64


def _text() -> Task:
    """Python's standard library: an example is 33 bytes of a source file."""
    folder = Path(sysconfig.get_path("stdlib"))
    files = sorted(path for path in folder.glob("*.py") if path.stat().st_size > 4096)
    parts = [np.frombuffer(path.read_bytes(), np.uint8) for path in files]
    kept = [part[: len(part) // (_BYTES + 1) * (_BYTES + 1)].reshape(-1, _BYTES + 1) for part in parts]
    # Every tenth file is for the test.
    test = torch.from_numpy(np.concatenate(kept[::10])[::80]).long()
    train = torch.from_numpy(np.concatenate([each for k, each in enumerate(kept) if k % 10])).long()
    return Task(
        name="text",
        model=Transformer,
        train=(train[:, :-1], train[:, 1:]),
        test=(test[:, :-1], test[:, 1:]),
        batch=6,
        steps=800,
    )


class Transformer(nn.Module):
    """A layer of attention that predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes, self.places = nn.Embedding(256, _WIDTH), nn.Embedding(_BYTES, _WIDTH)
        self.norm = nn.LayerNorm(_WIDTH)
        self.inward, self.outward = nn.Linear(_WIDTH, 3 * _WIDTH), nn.Linear(_WIDTH, _WIDTH)
        self.net = nn.Sequential(
            nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 4 * _WIDTH), nn.ReLU(), nn.Linear(4 * _WIDTH, _WIDTH)
        )
        self.last = nn.Sequential(nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 256, bias=False))

    def forward(self, text: Tensor) -> Tensor:
        x = self.bytes(text) + self.places.weight
        heads = self.inward(self.norm(x)).unflatten(-1, (3, 4, -1)).movedim(-2, -4)  # 4 heads of 16
        query, key, value = heads.unbind(-2)
        scores = query / query.shape[-1] ** 0.5 @ key.mT
        later = torch.ones(_BYTES, _BYTES, dtype=torch.bool).triu(1)
        mixed = scores.masked_fill(later, -torch.inf).softmax(-1) @ value
        x = x + self.outward(mixed.movedim(-3, -2).flatten(-2))
        found: Tensor = self.last(x + self.net(x))
        return found


TASKS: Mapping[str, Callable[[], Task]] = {**dance.race.TASKS, "fashion-mnist": _fashion, "text": _text}
