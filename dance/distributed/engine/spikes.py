"""Detects gradient spikes, without waiting for a GPU.

Without this, one bad batch would linger in the residuals.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

import torch

_MAX_GROWTH = 30.0  # from the usual size of a step to that of the next; in ordinary training it is below 3
_DECAY = 0.999  # of the usual size, per step


class Spikes:
    """Detects steps that are out of proportion to earlier ones, so that error feedback does not repeat them.

    A residual is sent in later steps. After one bad batch, whose gradient is a million times the usual one,
    that would take hundreds of steps, long after the user has skipped or clipped that step. So the residual
    of such a step is dropped. Large steps that persist or recur soon count as usual: only the first few lose
    their residual. The usual sizes are kept in tensors by key, because reading one from a GPU would block.
    """

    def __init__(self) -> None:
        # By key: the usual size, and the largest factor by which the next spike may raise it.
        self._usual: dict[Hashable, tuple[torch.Tensor, torch.Tensor]] = {}

    def accept_size(self, key: Hashable, size: torch.Tensor) -> torch.Tensor:
        """Returns whether ``size`` is at most 30 times the usual one, and updates that; elementwise.

        The first size above zero is ordinary. A non-finite size changes nothing. One spike raises the usual
        size 30 times at most, the next in a row 900 times, and so on: after five, any size is usual.
        """
        finite_size = torch.where(size.isfinite(), size, 0.0)
        if key not in self._usual:
            self._usual[key] = (finite_size, torch.full_like(finite_size, _MAX_GROWTH))
        usual_size, growth = self._usual[key]
        limit = torch.where(usual_size > 0.0, _MAX_GROWTH * usual_size, math.inf)
        is_spike = finite_size > limit

        raised_size = torch.minimum(finite_size, growth * usual_size)
        decayed_size = torch.maximum(finite_size, _DECAY * usual_size)
        next_size = torch.where(is_spike, raised_size, decayed_size)
        next_growth = torch.where(is_spike, growth * growth, _MAX_GROWTH)
        self._usual[key] = (next_size, next_growth)
        return size <= limit
