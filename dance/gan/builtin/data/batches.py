"""Minibatches of a node's real images. They depend only on seed, node and step, so they have no state."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor

from dance.gan.builtin.data.node_data import NodeData
from dance.gan.common.torch_defaults import rng


@dataclass(frozen=True, kw_only=True)
class Batches:
    """Serves images in batches. An epoch is one seeded permutation, without its last incomplete batch.

    Attributes:
        data: The node's images, with or without labels.
        size: The batch size.
        seed: The seed of the run.
        node: The id of the node, which also seeds the permutations.
        weights: Each image's expected count per epoch, (n,), float64, with mean 1. None takes each once.
        device: The device of the batches, which keeps a copy of all images. None is the CPU.
    """

    data: NodeData
    size: int
    seed: int
    node: int
    weights: Tensor | None = None
    device: torch.device | None = None
    # Caches the current epoch's permutation by epoch number: an epoch has hundreds of batches.
    _order: dict[int, Tensor] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def per_epoch(self) -> int:
        """The number of batches per epoch."""
        return len(self.data) // self.size

    def batch(self, step: int) -> Tensor:
        """Returns batch number `step` since the run began. The order of calls does not matter."""
        return self._device_images[self.select_indices(step)]

    def labels(self, step: int) -> Tensor:
        """Returns the labels of batch number `step`."""
        return self._device_labels[self.select_indices(step)]

    def select_indices(self, step: int) -> Tensor:
        """Returns the indices of the images in batch number `step`."""
        epoch, batch_index = divmod(step, self.per_epoch)
        if epoch not in self._order:
            generator = rng(self.seed, epoch, self.node, "epoch", "data")
            order = torch.randperm(len(self.data), generator=generator)
            if self.weights is not None:
                order = _resample_indices(self.weights, generator)[order]
            self._order.clear()
            self._order[epoch] = order.to(self.device)
        start = batch_index * self.size
        return self._order[epoch][start : start + self.size]

    @cached_property
    def _device_images(self) -> Tensor:
        return self.data.images.to(self.device)

    @cached_property
    def _device_labels(self) -> Tensor:
        assert self.data.labels is not None
        return self.data.labels.to(self.device)


def _resample_indices(weights: Tensor, generator: torch.Generator) -> Tensor:
    """Returns n indices below n, in order, each repeated by its weight with stochastic rounding."""
    ends = weights.cumsum(0).clamp_(max=len(weights))
    ends[-1] = len(weights)  # removes the rounding error of the sum
    offset = torch.rand(1, generator=generator, dtype=torch.float64)
    counts = (ends + offset).floor().diff(prepend=torch.zeros(1, dtype=torch.float64)).long()
    return torch.repeat_interleave(torch.arange(len(weights)), counts)
