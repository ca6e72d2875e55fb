"""Moves a mask to the grid of its image, if each of its voxels is one of that grid."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

_TOLERANCE = 0.1  # in voxels; files round their positions


def find_exact_map(mapping: NDArray[np.float64], shape: Sequence[int]) -> NDArray[np.int64] | None:
    """Rounds an affine map (4, 4) between indices. Returns None unless it only turns, mirrors and shifts."""
    rounded = np.rint(np.nan_to_num(mapping[:3])).astype(np.int64)
    errors = np.abs(mapping[:3] - rounded) @ [*(side - 1 for side in shape), 1]
    steps = np.abs(rounded[:, :3])
    is_permutation = (steps.sum(0) == 1).all() and (steps.sum(1) == 1).all()
    return rounded if is_permutation and (errors < _TOLERANCE).all() else None


def place_on_grid(values: NDArray[Any], exact_map: NDArray[np.int64], shape: Sequence[int]) -> NDArray[Any]:
    """Crops or pads the values. Raises ValueError if they are shifted, and so stick out on one side only."""
    axes = np.abs(exact_map[:, :3]).argmax(1)
    are_reversed = exact_map[:, :3].sum(1) < 0
    values = np.flip(values.transpose(axes), tuple(np.flatnonzero(are_reversed).tolist()))
    starts = exact_map[:, 3] - are_reversed * (np.array(values.shape) - 1)
    ends = starts + values.shape
    if (np.sign(starts) * np.sign(ends - shape) > 0).any():
        raise ValueError(f"its grid is shifted against its image's, by {np.abs(starts).max()} voxels")
    inside = values[
        tuple(slice(max(-start, 0), side - start) for start, side in zip(starts, shape, strict=True))
    ]
    return np.pad(inside, np.c_[starts, shape - ends].clip(0))
