"""The sums that a node sends. Each image adds a vector of norm at most 1, whatever the hub has answered.

Libraries choose the order of additions by the number of rows, so with ordinary floats one more image changes
the rounding of all others, and can move them to other clusters. Here every addition is exact: operands are
first rounded, row by row, to so few bits that float64 holds each partial sum (up to 2^25 images).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

# Covers the rounding in clipping, and in scaling the exact sums.
_MARGIN = 1 - 1e-6
# Clipped vectors are multiples of 1 / _GRID, their products of 2^-28.
_GRID = 2.0**14
# Weights of the terms of a sum, which split an image's norm: [1, |v|^2, v], or [1, v, v v^T] for LAST. Their
# squares add up to 1.
FIRST = (0.5, 0.25, math.sqrt(1 - 0.5**2 - 0.25**2))
STEP = (0.45, 0.27, math.sqrt(1 - 0.45**2 - 0.27**2))
LAST = (0.3, 0.55, math.sqrt(1 - 0.3**2 - 0.55**2))
# Brightness and two differences of colours, orthonormal. Eyes and pictures have less detail in the latter.
_COLOURS = ((1, 1, 1), (1, 0, -1), (1, -2, 1))
_COARSER = 3.0


class Means(NamedTuple):
    """Sums over images by slot (a class or component): counts, squared norms (s,), and vectors (s, d)."""

    counts: Tensor
    squares: Tensor
    vectors: Tensor


class Spreads(NamedTuple):
    """Sums over images by slot: counts, vectors (s, d), and their outer products (s, d, d)."""

    counts: Tensor
    vectors: Tensor
    products: Tensor


def matmul(rows: Tensor, matrix: Tensor) -> Tensor:
    """Returns rows (n, d) @ matrix (d, k), float64; the bits of a row do not depend on the other rows."""
    return _coarse(rows) @ _coarse(matrix.T).T


def _coarse(rows: Tensor) -> Tensor:
    """Rounds each row (n, d) to so few bits below its largest value that inner products are exact."""
    bits = (53 - rows.shape[1].bit_length()) // 2
    step = torch.from_numpy(np.ldexp(1.0, np.frexp(rows.abs().amax(1, keepdim=True).numpy())[1] - bits))
    return (rows / step).round() * step


def within(vectors: Tensor, radius: float) -> Tensor:
    """Returns vectors (n, d) in units of a radius, clipped to norm 1 and rounded towards 0 to the grid."""
    v = _coarse(vectors)
    norms = np.sqrt((v * v).sum(1, keepdim=True).numpy())  # NumPy's root is correctly rounded
    return (v * torch.from_numpy(_MARGIN * _GRID / np.maximum(norms, radius))).trunc() / _GRID


def means(vectors: Tensor, slots: Tensor, num_slots: int, radius: float, parts: tuple[float, ...]) -> Tensor:
    """Sums up [1, |v|^2, v] by slot: (num_slots, 2 + d), float64. parts: the share of each in the norm."""
    v = within(vectors, radius)
    each = torch.cat([v.new_ones(len(v), 1), (v * v).sum(1, keepdim=True), v], 1)
    total = v.new_zeros(num_slots, each.shape[1]).index_add_(0, slots, each)
    return total * v.new_tensor([*parts[:2], *[parts[2]] * v.shape[1]])


def products(vectors: Tensor, radius: float) -> Tensor:
    """Sums up the outer products of vectors (n, d), flat (`packed`), float64."""
    v = within(vectors, radius)
    return packed(v.T @ v)


def spreads(vectors: Tensor, slots: Tensor, num_slots: int, radius: float) -> Tensor:
    """Sums up [1, v, v v^T] by slot: (num_slots, 1 + d + d (d + 1) / 2), float64."""
    v = within(vectors, radius)
    one, vector, product = LAST
    rows = []
    for slot in range(num_slots):
        own = v[slots == slot]
        count = torch.tensor([one * len(own)], dtype=torch.float64)
        rows.append(torch.cat([count, vector * own.sum(0), product * packed(own.T @ own)]))
    return torch.stack(rows)


def packed(matrix: Tensor) -> Tensor:
    """Returns a symmetric matrix as a vector of the same norm: its diagonal, then sqrt(2) * the rest."""
    row, column = torch.triu_indices(len(matrix), len(matrix), offset=1)
    return torch.cat([matrix.diagonal(), math.sqrt(2) * matrix[row, column]])


def unpacked(flat: Tensor, size: int) -> Tensor:
    """Returns the matrices (..., size, size) of vectors that `packed` made."""
    row, column = torch.triu_indices(size, size, offset=1)
    found = torch.diag_embed(flat[..., :size])
    rest = flat[..., size:] / math.sqrt(2)
    found[..., row, column] = rest
    found[..., column, row] = rest
    return found


def read_means(flat: Tensor, radius: float, parts: tuple[float, ...]) -> Means:
    """Splits the output of `means` into its sums, in the units of the original vectors."""
    one, square, vector = parts
    return Means(flat[:, 0] / one, flat[:, 1] / square * radius**2, flat[:, 2:] / vector * radius)


def read_spreads(flat: Tensor, radius: float, size: int) -> Spreads:
    """Splits the output of `spreads` into its sums, in the units of the original vectors."""
    one, vector, product = LAST
    return Spreads(
        flat[:, 0] / one,
        flat[:, 1 : 1 + size] / vector * radius,
        unpacked(flat[:, 1 + size :], size) / product * radius**2,
    )


def dct_basis(image_shape: Sequence[int], most: int) -> Tensor:
    """Returns the lowest `most` DCT frequencies of images (c, h, w), as orthonormal columns."""
    return _lowest(image_shape, most)[0]


def dct_weights(image_shape: Sequence[int], most: int) -> Tensor:
    """Returns a factor for each frequency, (most,), up to 1, that minimizes the error from the noise.

    In most images amplitudes fall as 1 / frequency. Noise is equal in all coordinates and grows with the norm
    of an image, so the error is least where each is divided by the root of its deviation.
    """
    frequencies = _lowest(image_shape, most)[1].sqrt() + 1 / max(image_shape[1:])
    return (frequencies / frequencies.max()).sqrt()


def _lowest(image_shape: Sequence[int], most: int) -> tuple[Tensor, Tensor]:
    """Returns the basis, and the squares of its frequencies."""
    from scipy.fft import dct

    channels, height, width = image_shape
    colours = torch.eye(channels, dtype=torch.float64)
    if channels == 3:
        colours = torch.tensor(_COLOURS, dtype=torch.float64)
        colours /= colours.norm(dim=1, keepdim=True)
    rows, columns = (torch.from_numpy(dct(np.eye(size), axis=0, norm="ortho")) for size in (height, width))
    order = sorted(
        (((i / height) ** 2 + (j / width) ** 2) * (_COARSER**2 if colour else 1), colour, i, j)
        for colour in range(channels)
        for i in range(height)
        for j in range(width)
    )
    chosen = torch.tensor([place[1:] for place in order[:most]]).T
    found = torch.einsum("nc,nh,nw->chwn", colours[chosen[0]], rows[chosen[1]], columns[chosen[2]])
    squares = torch.tensor([place[0] for place in order[:most]], dtype=torch.float64)
    return found.reshape(channels * height * width, -1), squares
