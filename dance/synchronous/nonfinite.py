"""Carries NaN and infinity through an uncompressed sum, which takes only finite numbers.

Each travels as a number so large that no sum of the smaller ones reaches it. So the other entries keep their
values, and a script can repair the mean with `torch.nan_to_num`.
"""

from __future__ import annotations

import torch
from torch import Tensor

_NAN = 2.0**120
_POSITIVE_INFINITY = 2.0**104
_NEGATIVE_INFINITY = -(2.0**88)  # the square of a gradient overflows from 2**64 on


def hide_nonfinite(values: Tensor) -> None:
    """Makes all float32 ``values`` finite, in place."""
    values.nan_to_num_(_NAN, _POSITIVE_INFINITY, _NEGATIVE_INFINITY)


def restore_nonfinite(sums: Tensor) -> bool:
    """Undoes `hide_nonfinite` in a sum of its results, and returns whether that has changed any.

    Infinities of both signs give a positive one.
    """
    if sums.numel() == 0 or torch.stack(torch.aminmax(sums)).abs().max() < -_NEGATIVE_INFINITY / 2:
        return False
    sums.masked_fill_(sums >= _NAN / 2, torch.nan)
    sums.masked_fill_(sums >= _POSITIVE_INFINITY / 2, torch.inf)
    sums.masked_fill_(sums <= _NEGATIVE_INFINITY / 2, -torch.inf)
    return True
