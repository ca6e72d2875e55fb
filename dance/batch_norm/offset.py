"""The recent values of one pair at this site, and the offset that turns them into those of all sites."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TypedDict

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.batch_norm.function import Vectors

type Pair = NDArray[np.float64]  # of shape (2, channels)

_RATE = 0.1  # the weight of the latest batch in the recent pair
_MAX_RECORDS = 256  # that wait on the device
# Batches alternate if so many in a row are so much nearer to the last but one than to the last.
_ALTERNATING_BATCHES = 12
_ALTERNATING_RATIO = 3.0
_LEAST_SWING = 0.05  # of the deviation within a batch; above all roundings


class OffsetState(TypedDict):
    """The saved state of an `Offset`."""

    pairs: Tensor
    count: int
    has_offset: bool
    idle_steps: int


@dataclass(frozen=True)
class _Record:
    pair: Vectors
    lacks_variance: bool


class Offset:
    """A step only applies the offset and keeps its pair. The rest happens on the CPU, once in a round."""

    def __init__(self, channels: int, *, is_moments: bool) -> None:
        self.idle_steps = 0  # since the last record
        self.alternates = False  # whether two kinds of batches have taken turns
        self._is_moments = is_moments
        self._last_means: deque[Pair] = deque(maxlen=2)
        self._swings = 0  # in a row
        self._records: deque[_Record] = deque(maxlen=_MAX_RECORDS)
        self._count = 0
        self._has_offset = False
        self._recent = np.zeros((2, channels))
        self._terms = np.zeros((3, 2, channels))  # the gain, the offset, and the pair of all sites
        self._device_terms: tuple[Tensor, ...] = ()
        self._gains_by_count: dict[int, list[Tensor]] = {}

    def record(self, pair: Vectors, *, is_single: bool) -> None:
        """Keeps the ``pair`` of a batch. ``is_single`` says that it had one value per channel."""
        self._records.append(_Record(pair, is_single and self._is_moments))
        self.idle_steps = 0

    def find_difference(self, sums: Vectors, *, is_single: bool) -> Tensor | None:
        """Returns the estimate of the sums of all sites minus ``sums``, or None before the first round."""
        if not self._has_offset:
            return None
        _, offset, joined = self._get_terms(sums[0])
        return joined - torch.stack([*sums]) if is_single else offset

    def join_moments(self, moments: Vectors, count: int) -> Vectors:
        """Returns the estimates of the mean, the variance and the unbiased variance of all sites."""
        mean, variance = moments
        bias = 1 / max(count - 1, 1)  # the part of the batch's variance that subtracting its mean has removed
        if not self._has_offset:
            return mean, variance, variance * (1 + bias)
        gain, offset, joined = self._get_terms(mean)
        if count == 1:  # subtracting its own mean would leave nothing of the sample
            return *joined, joined[1]
        if count not in self._gains_by_count:
            self._gains_by_count[count] = [*gain, gain[1] + bias]
        gains = self._gains_by_count[count]
        return torch._foreach_addcmul([*offset, offset[1]], gains, [mean, variance, variance])

    def _get_terms(self, like: Tensor) -> tuple[Tensor, ...]:
        terms = self._device_terms
        if not terms or terms[0].device != like.device or terms[0].dtype != like.dtype:
            with torch.inference_mode(False):
                self._device_terms = torch.from_numpy(self._terms).to(like).unbind()
            self._gains_by_count.clear()
        return self._device_terms

    def compute_recent(self) -> Pair | None:
        """Returns the moving average of the finite pairs, or None if there has been none."""
        records = list(self._records)
        self._records.clear()
        if records:
            vectors = torch.stack([vector for record in records for vector in record.pair])
            pairs = vectors.cpu().double().numpy().reshape(len(records), 2, -1)
            for record, pair, is_finite in zip(records, pairs, np.isfinite(pairs).all((1, 2)), strict=True):
                if is_finite:
                    self._add(pair, lacks_variance=record.lacks_variance)
        return self._recent if self._count else None

    def _detect_alternation(self, moments: Pair) -> None:
        """Sets ``alternates`` once the batches have followed the pattern A, B, A, B for long enough."""
        if len(self._last_means) == 2 and _swings_back(moments, *self._last_means):
            self._swings += 1
        else:
            self._swings = 0
        if self._swings >= _ALTERNATING_BATCHES:
            self.alternates = True
        self._last_means.append(moments[0])

    def restart_average(self) -> None:
        """Forgets the recent pairs, and keeps the offset."""
        self._records.clear()
        self._count = 0

    def _add(self, pair: Pair, *, lacks_variance: bool) -> None:
        if self._is_moments:
            self._detect_alternation(pair)
        if lacks_variance and self._count:
            pair[1] = np.square(pair[0] - self._recent[0])
        self._count += 1
        self._recent = self._recent + max(_RATE, 1 / self._count) * (pair - self._recent)

    def compare(self, own: Pair, joined: Pair) -> None:
        """Sets the offset from the recent pairs of this site and of all sites, in the same steps."""
        gain = np.ones_like(own)
        if self._is_moments:  # a variance is lowered by a factor, which keeps it positive
            np.divide(joined[1], own[1], out=gain[1], where=own[1] > joined[1])
        offset = joined - gain * own
        if self._is_moments:
            offset[1] = offset[1].clip(min=0)
        self._terms = np.stack([gain, offset, joined])
        self._device_terms = ()
        self._has_offset = True

    def state_dict(self) -> OffsetState:
        self.compute_recent()
        return {
            "pairs": torch.from_numpy(np.concatenate([self._recent[None], self._terms])),
            "count": self._count,
            "has_offset": self._has_offset,
            "idle_steps": self.idle_steps,
        }

    def load_state_dict(self, state: OffsetState) -> None:
        pairs = state["pairs"].cpu().double().numpy().copy()
        self._recent = pairs[0]
        self._terms = pairs[1:]
        self._count = state["count"]
        self._has_offset = state["has_offset"]
        self.idle_steps = state["idle_steps"]
        self._records.clear()
        self._device_terms = ()


def _swings_back(moments: Pair, earlier_mean: NDArray[np.float64], last_mean: NDArray[np.float64]) -> bool:
    """Returns whether a batch is much nearer to the last but one than to the last.

    Batches of one kind are about equally far from both. If they are all equal, both distances are rounding
    errors of any ratio; the margin rules that out.
    """
    mean, variance = moments
    distance_to_earlier = np.linalg.norm(mean - earlier_mean)
    distance_to_last = np.linalg.norm(mean - last_mean)
    margin = _LEAST_SWING * np.sqrt(variance.sum())
    return bool(distance_to_last > _ALTERNATING_RATIO * distance_to_earlier + margin)
