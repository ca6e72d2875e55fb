"""A loss that keeps the samples of a class as far apart as real images are.

The discriminator judges each sample alone, so it is content with one good image. Once all samples are alike,
they all get the same gradient, and nothing in its loss parts them again.

Oracle: a loop over the samples. Test: tests/gan/fitting/test_fit_collapse.py.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

_FINE_SIDE = 32
_COARSE_SIDE = 8
_FLOOR = 0.7  # of the mean real distance; many real pairs are closer than a higher floor
_STRENGTH = 3.0
_LEAST_DISTANCE = 0.01  # about one level of 8 bits; it bounds the gradient of equal samples


def _make_thumbnails(images: Tensor) -> Tensor:
    """Returns thumbnails without their mean colours, which a generator could vary in place of shapes."""
    factor, rest = divmod(images.shape[2], _FINE_SIDE)
    thumbnails = F.adaptive_avg_pool2d(images, _FINE_SIDE) if rest else F.avg_pool2d(images, factor)
    return thumbnails - thumbnails.mean((2, 3), keepdim=True)


class DistanceFloor:
    """Penalizes a sample that is much closer to the previous one of its class than real images are.

    That one may be from an earlier batch, so a batch needs no pair of a class. Each site needs its own
    floor. It learns the real distances within a few steps, and so needs no place in a checkpoint.

    Args:
        num_classes: As for the `Generator`.

    Example::

        loss = loss + floor.compute_generator_loss(real, fake, labels)
    """

    def __init__(self, num_classes: int = 0) -> None:
        self._num_classes = max(num_classes, 1)
        self._latest = torch.empty(0)  # a real thumbnail and a generated one for each class
        self._is_seen = torch.zeros(self._num_classes, dtype=torch.bool)
        self._totals = torch.zeros(self._num_classes, 3)  # the real pairs, and both sums of their distances

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def compute_generator_loss(self, real: Tensor, fake: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns a scalar, which is 0 for samples with enough variety.

        Args:
            real, fake: Batches of equal shape (n, channels, size, size), in [-1, 1].
            labels: Those of both batches, (n,).
        """
        if labels is None:
            labels = torch.zeros(len(real), dtype=torch.long, device=real.device)
        thumbnails = torch.stack([_make_thumbnails(x.float()) for x in (real.detach(), fake)], 1)
        previous, has_previous = self._swap_latest(thumbnails, labels)
        real_distances, distances = _measure_distances(thumbnails - previous).unbind(1)
        real_distances = F.pad(real_distances.detach(), (1, 0), value=1.0)
        self._totals.index_add_(0, labels, has_previous * real_distances)
        counts, sums = self._totals[labels].tensor_split([1], 1)
        floors = _FLOOR * sums / counts.clamp(min=1)
        gaps = torch.log((floors + _LEAST_DISTANCE) / (distances + _LEAST_DISTANCE))
        return (has_previous * gaps.relu()).sum() * (_STRENGTH / len(labels))

    def _swap_latest(self, thumbnails: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the previous row of each row's class, and a column that says whether there is one."""
        if not len(self._latest):
            self._latest = thumbnails.new_zeros(self._num_classes, *thumbnails.shape[1:])
            self._is_seen = self._is_seen.to(labels.device)
            self._totals = self._totals.to(labels.device)
        count = len(labels)
        rows = torch.arange(count, device=labels.device)
        class_rows = torch.where(labels[:, None] == labels, rows, -1)
        previous_rows = torch.where(class_rows < rows[:, None], class_rows, -1).amax(1)
        is_in_batch = previous_rows >= 0
        candidates = torch.cat([thumbnails, self._latest[labels]])
        previous = candidates.index_select(0, torch.where(is_in_batch, previous_rows, count + rows))
        has_previous = is_in_batch | self._is_seen[labels]
        self._latest[labels] = thumbnails.detach()[class_rows.amax(1)]  # a class's rows all write its last
        self._is_seen.index_fill_(0, labels, True)
        return previous, has_previous[:, None]


def _measure_distances(differences: Tensor) -> Tensor:
    """Maps (n, 2, channels, side, side) to the root mean squares at both sides, (n, 2, 2)."""
    fine = differences.flatten(0, 1)
    coarse = F.avg_pool2d(fine, _FINE_SIDE // _COARSE_SIDE)
    norms = [x.flatten(1).norm(dim=1) / x[0].numel() ** 0.5 for x in (fine, coarse)]
    return torch.unflatten(torch.stack(norms, 1), 0, differences.shape[:2])
