"""Handwritten digits and a small model for them, which docs/slow_links.ipynb and `benchmarks/race` train.

digits.npz holds 1,797 images of 8 x 8 pixels: the test part of Optical Recognition of Handwritten Digits
(E. Alpaydin and C. Kaynak, UCI Machine Learning Repository, CC BY 4.0).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

__all__ = ["TASKS", "Task"]

Examples = tuple[Tensor, Tensor]  # inputs and labels


@dataclass(frozen=True, kw_only=True)
class Task:
    """A model and its data.

    Args:
        name, model: The task's name, and a function that makes its model.
        train, test: Inputs and labels.
        batch, steps: The batch size per worker, and the default number of steps.

    Example:
        >>> task = TASKS["digits"]()
    """

    name: str
    model: Callable[[], nn.Module]
    train: Examples
    test: Examples
    batch: int
    steps: int


def _digits() -> Task:
    with np.load(Path(__file__).with_name("digits.npz")) as file:
        images = torch.from_numpy(file["images"]).float() / 8.0 - 1.0
        labels = torch.from_numpy(file["labels"]).long()
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    return Task(
        name="digits",
        model=lambda: nn.Sequential(
            nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10)
        ),
        # Shuffled, as adjacent images in the file come from the same writer.
        train=(images[order[360:]], labels[order[360:]]),
        test=(images[order[:360]], labels[order[:360]]),
        batch=32,
        steps=600,
    )


TASKS: Mapping[str, Callable[[], Task]] = {"digits": _digits}
