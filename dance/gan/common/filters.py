"""Filters of images."""

from __future__ import annotations

import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor


def blur(images: Tensor) -> Tensor:
    """Returns the means of 2 x 2 pixels, at the same size. They have no chequerboard pattern."""
    images = F.pad(images, (0, 1, 0, 1), "replicate")
    pair_sums = images[..., 1:] + images[..., :-1]
    return 0.25 * (pair_sums[:, :, 1:] + pair_sums[:, :, :-1])
