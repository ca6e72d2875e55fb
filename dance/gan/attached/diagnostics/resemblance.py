"""Statistical tests of whether arrays show a site's data. The first axis of each array is the batch.

Independent noise passes each test but for a chance of about e to the power of `-_EVIDENCE`.
"""

from __future__ import annotations

import math
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

Array: TypeAlias = NDArray[np.float64]

_EVIDENCE = 22.0
_TINY = 1e-300
_COPY_CORRELATION = 0.99995  # of a column that was only scaled and shifted
_FLAT_KURTOSIS = 2.1
_MIN_FLAT_VALUES = 128
_MIN_COPIED_VALUES = 8
_MAX_PROBES = 64
_MIN_RECONSTRUCTION = 0.95  # the correlation of feedback that is mostly a reconstruction loss
_MIN_DECISIVE_SIGNS = 32
_MIN_SIGN_SHARE = 0.9
_LONE_PAIR_COUNT = 8  # so few that only an exact match is significant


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


def reconstructs(feedback: Array, fake: Array, real: Array) -> bool:
    """Returns whether ``feedback`` is mostly that of a squared or an absolute difference of the other two.

    A discriminator also pulls a sample towards the real ones of its class. So the test takes pairs of similar
    real samples, and counts only the pull towards what sets them apart. All arrays have two axes.
    """
    if len(real) == 1:
        return _follows_difference(centre(feedback), centre(fake), centre(real), _LONE_PAIR_COUNT)
    own, other = _pair_up(real)
    lengths = np.linalg.norm(real[own] - real[other], axis=1, keepdims=True)
    scales = np.divide(1.0, lengths, out=np.zeros_like(lengths), where=lengths > 0)
    feedback_gaps, fake_gaps, real_gaps = (
        (rows[own] - rows[other]) * scales for rows in (feedback, fake, real)
    )
    count = _count_directions(real_gaps)
    if _follows_difference(feedback_gaps, fake_gaps, real_gaps, count):
        return True
    is_above = fake > real
    agrees = (feedback > 0) == is_above
    decisions = agrees[own][is_above[own] != (fake[own] > real[other])]
    if min(len(decisions), count) < _MIN_DECISIVE_SIGNS:
        return False
    return bool(min(agrees.mean(), decisions.mean()) > _MIN_SIGN_SHARE)


def _pair_up(rows: Array) -> tuple[list[int], list[int]]:
    """Returns the two halves of the closest disjoint pairs, which take two thirds of the rows."""
    products = rows @ rows.T
    squares = np.diag(products)
    distances = squares + squares[:, None] - 2 * products
    np.fill_diagonal(distances, np.inf)
    own, other = [], []
    for _ in range(math.ceil(len(rows) / 3)):
        first, second = divmod(int(distances.argmin()), len(rows))
        own.append(first)
        other.append(second)
        distances[first] = distances[second] = np.inf
        distances[:, first] = distances[:, second] = np.inf
    return own, other


def _count_directions(units: Array) -> float:
    """Returns how many independent values rows of length 1 are worth. Simple data vary in few directions."""
    count = np.count_nonzero(units.any(1))
    if count < 2:
        return _LONE_PAIR_COUNT
    overlap = (np.square(units @ units.T).sum() - count) / (count * (count - 1))
    return float(count / max(overlap, 1 / units.shape[1]))


def _follows_difference(feedback: Array, fake: Array, real: Array, count: float) -> bool:
    """Tests the partial correlation of ``feedback`` and ``real``, given ``fake``."""
    direction = fake / (math.sqrt(np.vdot(fake, fake)) + _TINY)
    own_feedback = feedback - np.vdot(feedback, direction) * direction
    own_real = real - np.vdot(real, direction) * direction
    correlation = -correlate(own_feedback, own_real)
    return correlation > _MIN_RECONSTRUCTION and is_significant(correlation, count)
