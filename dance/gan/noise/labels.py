"""Finds the sites whose labels differ, so that they do not divide the noise between them.

A class that only some sites have would be trained only on their sectors, but is sampled with all noise. So
the sites form groups with alike labels, and the sectors of each group add up to the whole distribution.

A *label* is a value of an input of the generator: a class number, or a 0 or 1 in a column that has no others.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from dance.base.records import Count

_MAX_INPUTS = 4
_MAX_WIDTH = 1024  # of an input that may have labels
_KEYS_PER_INPUT = 2 * _MAX_WIDTH
_TRIAL_CALLS = 8  # a generator that has got no label in these has none
_MAX_CALLS = 1024
_MAX_RATIO = 4.0  # of a label's frequencies at two sites that are alike
_ROOT_MARGIN = 1.5  # three standard deviations of the square root of a count


@dataclass(frozen=True)
class LabelCounts:
    """How often the first calls of the generator at one site have had each label."""

    calls: int
    rows: Count
    counts: dict[int, Count]


def needs_more_labels(labels: LabelCounts) -> bool:
    return labels.calls < (_MAX_CALLS if labels.counts else _TRIAL_CALLS)


def count_labels(earlier: LabelCounts, inputs: Sequence[Tensor]) -> LabelCounts:
    """Returns the counts after one more call with these tensors, until there are enough."""
    if not needs_more_labels(earlier):
        return earlier
    batches = [batch for batch in inputs if _holds_vectors(batch)][:_MAX_INPUTS]
    counts = Counter(earlier.counts)
    for index, batch in enumerate(batches):
        for key, count in _count_batch(batch.detach().reshape(len(batch), -1).cpu()).items():
            counts[index * _KEYS_PER_INPUT + key] += count
    rows = max(map(len, batches), default=0)
    return LabelCounts(earlier.calls + 1, earlier.rows + rows, dict(counts))


def _holds_vectors(batch: Tensor) -> bool:
    """Returns whether each sample is a real number or a short vector, as in the shape (n, 100, 1, 1)."""
    if batch.dim() == 0 or batch.numel() == 0 or batch.is_sparse or batch.is_complex():
        return False
    return batch.shape[1:].numel() == max(batch.shape[1:], default=1) <= _MAX_WIDTH


def _count_batch(rows: Tensor) -> Mapping[int, int]:
    if rows.shape[1] == 1 and not rows.is_floating_point():
        return Counter((rows.flatten().long() % _KEYS_PER_INPUT).tolist())
    counts = {}
    for column, (zeros, ones) in enumerate(
        zip(*((rows == bit).sum(0).tolist() for bit in (0, 1)), strict=True)
    ):
        if zeros + ones == len(rows):
            counts[2 * column] = zeros
            counts[2 * column + 1] = ones
    return counts


def group_sites(site_counts: Mapping[int, LabelCounts]) -> list[list[int]]:
    """Returns groups in which the labels of every site are like those of the first."""
    groups: list[list[int]] = []
    for site, counts in sorted(site_counts.items()):
        for group in groups:
            first = site_counts[group[0]]
            if not _has_own_label(counts, first) and not _has_own_label(first, counts):
                group.append(site)
                break
        else:
            groups.append([site])
    return groups


def _has_own_label(site: LabelCounts, other: LabelCounts) -> bool:
    """Returns whether a label is far more frequent at ``site`` than at the ``other``, beyond chance."""
    for key, count in site.counts.items():
        least_count = max(0.0, math.sqrt(count) - _ROOT_MARGIN) ** 2
        most_other_count = (math.sqrt(other.counts.get(key, 0)) + _ROOT_MARGIN) ** 2
        if least_count * other.rows > _MAX_RATIO * most_other_count * site.rows:
            return True
    return False
