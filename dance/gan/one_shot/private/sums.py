"""The sums that a node sends. Each image adds a vector of norm at most 1, whatever the hub has answered.

Libraries choose the order of additions by the number of rows, so with ordinary floats one more image changes
the rounding of all others, and can move them to other clusters. Here every addition is exact: operands are
first rounded, row by row, to so few bits that float64 holds each partial sum (up to 2^25 images).

Images enter the sums as their lowest DCT coefficients.
"""

from __future__ import annotations

import itertools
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
_SIGNIFICAND_BITS = 53  # of float64
# Brightness and two differences of colours, orthonormal. Eyes and pictures have less detail in the latter.
_COLOURS = ((1, 1, 1), (1, 0, -1), (1, -2, 1))
_CHROMA_PENALTY = 3.0  # so their frequencies count as this many times higher


class MeanWeights(NamedTuple):
    """Weights of the terms [1, |v|^2, v], which split an image's norm; their squares add up to 1."""

    constant: float
    square: float
    vector: float


class SpreadWeights(NamedTuple):
    """Weights of the terms [1, v, v v^T], which split an image's norm; their squares add up to 1."""

    constant: float
    vector: float
    product: float


# The weights in the stages of these names.
FIRST = MeanWeights(0.5, 0.25, math.sqrt(1 - 0.5**2 - 0.25**2))
STEP = MeanWeights(0.45, 0.27, math.sqrt(1 - 0.45**2 - 0.27**2))
LAST = SpreadWeights(0.3, 0.55, math.sqrt(1 - 0.3**2 - 0.55**2))


class _Wave(NamedTuple):
    """One DCT basis image. Waves sort by frequency, and then by their three indices."""

    squared_frequency: float
    colour: int
    row: int
    column: int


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
    return _round_rows(rows) @ _round_rows(matrix.T).T


def _round_rows(rows: Tensor) -> Tensor:
    """Rounds each row (n, d) to so few bits below its largest value that inner products are exact."""
    # A product has twice the bits, and a sum of d products has log2(d) more.
    bits = (_SIGNIFICAND_BITS - rows.shape[1].bit_length()) // 2
    _, exponents = np.frexp(rows.abs().amax(1, keepdim=True).numpy())
    step = torch.from_numpy(np.ldexp(1.0, exponents - bits))
    return (rows / step).round() * step


def clip(vectors: Tensor, radius: float) -> Tensor:
    """Returns vectors (n, d) in units of a radius, clipped to norm 1 and rounded towards 0 to the grid."""
    v = _round_rows(vectors)
    norms = np.sqrt((v * v).sum(1, keepdim=True).numpy())  # NumPy's root is correctly rounded
    scales = torch.from_numpy(_MARGIN * _GRID / np.maximum(norms, radius))
    return (v * scales).trunc() / _GRID


def sum_means(vectors: Tensor, slots: Tensor, num_slots: int, radius: float, weights: MeanWeights) -> Tensor:
    """Sums up [1, |v|^2, v] of the clipped vectors by slot: (num_slots, 2 + d), float64."""
    v = clip(vectors, radius)
    terms = torch.cat([v.new_ones(len(v), 1), (v * v).sum(1, keepdim=True), v], 1)
    totals = v.new_zeros(num_slots, terms.shape[1]).index_add_(0, slots, terms)
    column_weights = [weights.constant, weights.square] + [weights.vector] * v.shape[1]
    return totals * v.new_tensor(column_weights)


def sum_products(vectors: Tensor, radius: float) -> Tensor:
    """Sums up the outer products of vectors (n, d), flat (`pack_symmetric`), float64."""
    v = clip(vectors, radius)
    return pack_symmetric(v.T @ v)


def sum_spreads(vectors: Tensor, slots: Tensor, num_slots: int, radius: float) -> Tensor:
    """Sums up [1, v, v v^T] by slot: (num_slots, 1 + d + d (d + 1) / 2), float64."""
    v = clip(vectors, radius)
    rows = []
    for slot in range(num_slots):
        members = v[slots == slot]
        count = torch.tensor([LAST.constant * len(members)], dtype=torch.float64)
        vector_sum = LAST.vector * members.sum(0)
        product_sum = LAST.product * pack_symmetric(members.T @ members)
        rows.append(torch.cat([count, vector_sum, product_sum]))
    return torch.stack(rows)


def pack_symmetric(matrix: Tensor) -> Tensor:
    """Returns a symmetric matrix as a vector of the same norm: its diagonal, then sqrt(2) * the rest."""
    row, column = torch.triu_indices(len(matrix), len(matrix), offset=1)
    return torch.cat([matrix.diagonal(), math.sqrt(2) * matrix[row, column]])


def unpack_symmetric(vectors: Tensor, size: int) -> Tensor:
    """Returns the matrices (..., size, size) of vectors that `pack_symmetric` made."""
    row, column = torch.triu_indices(size, size, offset=1)
    matrices = torch.diag_embed(vectors[..., :size])
    off_diagonal = vectors[..., size:] / math.sqrt(2)
    matrices[..., row, column] = off_diagonal
    matrices[..., column, row] = off_diagonal
    return matrices


def read_means(sums: Tensor, radius: float, weights: MeanWeights) -> Means:
    """Splits the output of `sum_means` into its terms, in the units of the original vectors."""
    return Means(
        counts=sums[:, 0] / weights.constant,
        squares=sums[:, 1] / weights.square * radius**2,
        vectors=sums[:, 2:] / weights.vector * radius,
    )


def read_spreads(sums: Tensor, radius: float, size: int) -> Spreads:
    """Splits the output of `sum_spreads` into its sums, in the units of the original vectors."""
    return Spreads(
        counts=sums[:, 0] / LAST.constant,
        vectors=sums[:, 1 : 1 + size] / LAST.vector * radius,
        products=unpack_symmetric(sums[:, 1 + size :], size) / LAST.product * radius**2,
    )


def dct_basis(image_shape: Sequence[int], count: int) -> Tensor:
    """Returns the lowest `count` DCT frequencies of images (c, h, w), as orthonormal columns."""
    from scipy.fft import dct

    channels, height, width = image_shape
    colour_basis = torch.eye(channels, dtype=torch.float64)
    if channels == 3:
        colour_basis = torch.tensor(_COLOURS, dtype=torch.float64)
        colour_basis /= colour_basis.norm(dim=1, keepdim=True)
    row_basis = torch.from_numpy(dct(np.eye(height), axis=0, norm="ortho"))
    column_basis = torch.from_numpy(dct(np.eye(width), axis=0, norm="ortho"))
    waves = _lowest_waves(image_shape, count)
    colours, rows, columns = torch.tensor([(wave.colour, wave.row, wave.column) for wave in waves]).T
    basis = torch.einsum("nc,nh,nw->chwn", colour_basis[colours], row_basis[rows], column_basis[columns])
    return basis.reshape(channels * height * width, -1)


def dct_weights(image_shape: Sequence[int], count: int) -> Tensor:
    """Returns a factor for each frequency, (count,), up to 1, that minimizes the error from the noise.

    In most images amplitudes fall as 1 / frequency. Noise is equal in all coordinates and grows with the norm
    of an image, so the error is least where each is divided by the root of its deviation.
    """
    waves = _lowest_waves(image_shape, count)
    squares = torch.tensor([wave.squared_frequency for wave in waves], dtype=torch.float64)
    frequencies = squares.sqrt() + 1 / max(image_shape[1:])
    return (frequencies / frequencies.max()).sqrt()


def _lowest_waves(image_shape: Sequence[int], count: int) -> list[_Wave]:
    channels, height, width = image_shape
    waves = []
    for colour, row, column in itertools.product(range(channels), range(height), range(width)):
        squared_frequency = (row / height) ** 2 + (column / width) ** 2
        if colour > 0:
            squared_frequency *= _CHROMA_PENALTY**2
        waves.append(_Wave(squared_frequency, colour, row, column))
    return sorted(waves)[:count]
