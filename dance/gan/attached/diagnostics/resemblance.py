"""Statistical tests of whether arrays show a site's data. The first axis of each array is the batch.

Independent noise passes each test but for a chance of about e to the power of `-_EVIDENCE`.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

type Array = NDArray[np.float64]

_EVIDENCE = 22.0
_TINY = 1e-300
_COPY_CORRELATION = 0.99995  # of a column that was only scaled and shifted
_STANDARD_ERRORS = 7.0
_FLAT_KURTOSIS = 2.1
_MIN_FLAT_VALUES = 128
_MIN_COPIED_VALUES = 8
_MAX_PROBES = 64


def correlate(first: Array, second: Array) -> float:
    """Returns the cosine of two centred arrays, and 0 if one is constant."""
    norms = math.sqrt(np.vdot(first, first) * np.vdot(second, second))
    return float(np.vdot(first, second) / (norms + _TINY))


def is_significant(correlation: float, count: float) -> bool:
    """Returns whether ``count`` independent pairs would hardly ever have this correlation by chance."""
    unexplained = max(1.0 - correlation**2, 1e-12)
    return -(count - 2) / 2 * math.log(unexplained) > _EVIDENCE


def centre(rows: Array) -> Array:
    """Removes what all samples share, such as the sector of their noise; of a single sample, its mean."""
    centred: Array = rows - (rows.mean(0) if len(rows) > 1 else rows.mean())
    return centred


def are_alike(first: Array, second: Array) -> bool:
    """Returns whether two arrays of one shape rise and fall together, as under masks, noise and scaling."""
    correlation = correlate(centre(first), centre(second))
    return is_significant(correlation, first.size) and is_significant(correlation, _count_free_values(first))


def _count_free_values(rows: Array) -> float:
    """Returns how many independent values ``rows`` are worth. Embeddings of few classes repeat theirs."""
    if len(rows) == 1:
        return rows.size
    changes = np.count_nonzero(np.diff(np.sort(rows, axis=0), axis=0), axis=0)
    varying = changes[changes > 0]
    return float(len(varying) ** 2 / (np.sum(1 / varying) + _TINY))


def measure_smoothness(planes: Array) -> float:
    """Returns the correlation of neighbouring values in ``planes`` of the shape (n, height, width)."""
    centred = planes - planes.mean((1, 2), keepdims=True)
    across = correlate(centred[:, :, 1:], centred[:, :, :-1])
    if planes.shape[1] == 1:
        return across
    return (across + correlate(centred[:, 1:], centred[:, :-1])) / 2


def is_standard(values: Array) -> bool:
    """Returns whether the mean and the deviation of ``values`` fit a standard normal sample."""
    tolerance = _STANDARD_ERRORS / math.sqrt(values.size)
    return bool(abs(values.mean()) < tolerance and abs(values.std() - 1) < tolerance)


def is_flat(values: Array) -> bool:
    """Returns whether the kurtosis is nearer to a uniform distribution's 1.8 than normal noise ever comes."""
    squares = np.square(values - values.mean())
    return values.size >= _MIN_FLAT_VALUES and bool(
        np.square(squares).mean() < _FLAT_KURTOSIS * squares.mean() ** 2
    )


def are_copied(values: Array, data: Array) -> bool:
    """Returns whether most ``values`` occur in ``data``, in any order. Short numbers may do so anyway."""
    probes = np.unique(values[values != values.astype(np.float16)][:_MAX_PROBES])
    probes = probes[probes.astype(np.float32).view(np.uint32) & 0xFFFF != 0]  # unlike those of bfloat16
    if len(probes) < _MIN_COPIED_VALUES:
        return False
    return bool(np.isin(probes, data).mean() > 0.5)


def find_continuous(rows: Array) -> NDArray[np.bool_]:
    """Marks the columns that are no labels: they have fractions, and a quarter of their values occur once."""
    is_new = np.diff(np.sort(rows, axis=0), axis=0, prepend=-np.inf, append=np.inf) > 0
    num_unique = (is_new[1:] & is_new[:-1]).sum(0)
    is_continuous: NDArray[np.bool_] = (4 * num_unique >= len(rows)) & (rows != rows.round()).any(0)
    return is_continuous


def are_alike_in_columns(rows: Array, data: Array) -> bool:
    """Is `are_alike` for tables without their closest column, which may be a condition such as an age."""
    if rows.shape[1] < 2:
        return False
    closest = np.abs((centre(rows) * centre(data)).sum(0)).argmax()
    is_other = np.arange(rows.shape[1]) != closest
    return are_alike(rows[:, is_other], data[:, is_other])


def count_copied_columns(rows: Array, data: Array) -> int:
    """Counts the columns of ``rows`` that are columns of ``data``, in any units."""
    if not is_significant(_COPY_CORRELATION, len(rows)):
        return 0
    correlations = _standardize(rows).T @ _standardize(data)
    return int((np.abs(correlations) > _COPY_CORRELATION).any(1).sum())


def _standardize(rows: Array) -> Array:
    centred = centre(rows)
    standardized: Array = centred / (np.linalg.norm(centred, axis=0) + _TINY)
    return standardized
