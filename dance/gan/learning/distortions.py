"""Changes that keep a classifier from relying on a site's scale or on its colours alone."""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

_ZOOM_SPREAD = 0.12  # of its logarithm
_SHIFT_SPREAD = 0.06  # of half the side
_GREY_SHARE = 0.3


def distort(images: Tensor, *, turns: bool, changes_stain: bool) -> Tensor:
    """Zooms and shifts each image, with ``turns`` also turns it by any angle, and makes some grey."""
    count = len(images)
    angles = 2 * math.pi * turns * torch.rand(count)
    zooms = (_ZOOM_SPREAD * torch.randn(count)).exp()
    cosines, sines = zooms * angles.cos(), zooms * angles.sin()
    across, down = _SHIFT_SPREAD * torch.randn(2, count)
    matrices = torch.stack([cosines, -sines, across, sines, cosines, down], 1).view(count, 2, 3)
    grid = F.affine_grid(matrices, list(images.shape), align_corners=False)
    images = F.grid_sample(images, grid, padding_mode="reflection", align_corners=False)
    are_grey = changes_stain & (torch.rand(count, 1, 1, 1) < _GREY_SHARE)
    return torch.where(are_grey, images.mean(1, keepdim=True), images)
