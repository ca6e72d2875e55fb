"""The labels of generated images in a conditional run.

They follow from the run's seed and the round, and so reveal nothing about any node's data: the
shares of the classes (`config.drawn_shares`) are configured, or equal.
"""

from __future__ import annotations

import torch
from torch import Tensor

from dance.gan.builtin.config import RunConfig
from dance.gan.common.torch_defaults import rng


def draw_labels(config: RunConfig, round_index: int, batch_size: int) -> Tensor:
    """Draws the int64 labels of one batch of a round.

    They are in random order, and each count is within one of the batch size times its share (systematic
    sampling).
    """
    generator = rng(config.seed, round_index, 0, "label", "noise")
    shares = torch.tensor(config.drawn_shares, dtype=torch.float64)
    cumulative_shares = shares.cumsum(0) / shares.sum()
    offset = torch.rand(1, generator=generator, dtype=torch.float64)
    quantiles = (torch.arange(batch_size, dtype=torch.float64) + offset) / batch_size
    labels = torch.searchsorted(cumulative_shares, quantiles, right=True).clamp_(max=len(shares) - 1)
    order = torch.randperm(batch_size, generator=generator)
    return labels[order]


def cycle_labels(num_images: int, num_classes: int) -> Tensor:
    """Returns the labels 0, 1, ..., 0, 1, ... of samples for display or evaluation."""
    return torch.arange(num_images) % num_classes
