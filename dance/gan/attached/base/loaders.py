"""Reads a rank's loader during an epoch, and corrects a length that is not its number of batches."""

from __future__ import annotations

import logging
import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sized
from enum import Enum, auto
from operator import length_hint
from typing import Generic, Protocol, TypeVar

_MAX_SURPLUS = 32  # a loader that exceeds its length by so many batches may be endless
_T = TypeVar("_T")
_T_co = TypeVar("_T_co", covariant=True)


class Marker(Enum):
    """Stands for the absence of a batch. None cannot do so, because a loader may yield it."""

    NO_BATCH = auto()


class BatchCount:
    """The number of batches of the loaders that have one type and one `len`, as far as it is known."""

    def __init__(self, stated_length: int | None) -> None:
        self.length = stated_length
        self.must_find_end = stated_length is None
        """Whether only the loader's end shows that a pass is complete."""
        self._was_empty = False

    def record_pass(self, num_batches: int) -> None:
        """Adopts the ``num_batches`` of a complete pass, and warns the first time that they differ."""
        if self.length is None and num_batches == 0 and not self._was_empty:
            self._was_empty = True
            logging.getLogger("dance.gan").warning(
                "dance.gan: the loader of this site is empty, so it does not train. Make a new iterator for "
                "each epoch; with fewer samples than a batch, pass drop_last=False or a smaller batch_size"
            )
        if self.length in (None, num_batches):
            return
        if not self.must_find_end:
            warnings.warn(
                f"attach: len(loader) is {self.length}, but the loader has yielded {num_batches} batches. "
                "Epochs follow the batches, at the latest from the next one on. If a schedule uses "
                "len(gan.batches(loader)), let __len__ count batches",
                stacklevel=2,
            )
        self.must_find_end = True
        if num_batches > 0:  # a length of 0 would keep the loader from being read again
            self.length = num_batches


class BatchCounts:
    """Keeps the counts from epoch to epoch, even if the script builds a new loader for each."""

    def __init__(self) -> None:
        self._counts: dict[str, BatchCount] = {}

    def find(self, loader: object, stated_length: int | None) -> BatchCount:
        key = f"{type(loader).__qualname__}:{stated_length}"
        return self._counts.setdefault(key, BatchCount(stated_length))

    def state_dict(self) -> dict[str, int]:
        """Returns the corrected lengths."""
        return {
            key: count.length for key, count in self._counts.items() if count.must_find_end and count.length
        }

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        for key, length in state.items():
            self._counts[key] = BatchCount(length)
            self._counts[key].must_find_end = True


class BatchSource(Protocol[_T_co]):
    """Where the loop over batches takes them from; `EpochReader` explains the methods."""

    def check_done(self, *, is_at_planned_end: bool) -> bool: ...

    def read(self) -> _T_co | Marker: ...


class EpochReader(Generic[_T]):
    """Reads ``loader`` again and again. In the first pass it reads ahead, to find the end in time."""

    def __init__(self, loader: Iterable[_T], count: BatchCount) -> None:
        self._loader = loader
        self._iterator: Iterator[_T] | None = None  # of the current pass
        self._count = count
        self._planned_length = count.length
        self._next_batches: deque[_T] = deque()
        self._is_first_pass = True
        self._num_read = 0  # in the first pass

    def check_done(self, *, is_at_planned_end: bool) -> bool:
        """Returns whether this rank needs no more batches. Call it before every `read`."""
        length = self._planned_length
        if length == 0:
            return True
        if self._is_first_pass and not self._next_batches:
            self._look_ahead(is_at_planned_end)
        if length is None or self._num_read > length:
            return is_at_planned_end and not self._next_batches
        has_ended_early = not self._is_first_pass and self._num_read < length
        return is_at_planned_end or has_ended_early

    def read(self) -> _T | Marker:
        """Returns the next batch, starting a new pass if needed; `NO_BATCH` if that is empty."""
        if self._is_first_pass and not self._next_batches:
            self._fetch()
        if self._next_batches:
            return self._next_batches.popleft()
        batch = self._take_batch()
        if batch is Marker.NO_BATCH:
            return self._take_batch()
        return batch

    def _look_ahead(self, is_at_planned_end: bool) -> None:
        if self._planned_length is not None and self._num_read < self._planned_length:
            if not is_at_planned_end:  # after a resume or a return, the epoch ends before the loader
                self._fetch()
        elif self._count.must_find_end or self._has_surplus():
            self._fetch()
        else:
            self._is_first_pass = False

    def _fetch(self) -> None:
        """Queues the next batch of the first pass, or ends that pass."""
        batch = self._take_batch()
        if batch is Marker.NO_BATCH:
            self._is_first_pass = False
            self._count.record_pass(self._num_read)
        else:
            self._num_read += 1
            self._next_batches.append(batch)

    def _has_surplus(self) -> bool:
        """Returns whether batches follow the loader's length. A trial would take them from a stream."""
        if self._num_read != self._planned_length:  # some have followed already
            return True
        lasting_objects = [self._loader, *getattr(self._loader, "__dict__", {}).values()]
        if isinstance(self._iterator, Sized) or any(self._iterator is value for value in lasting_objects):
            return False
        surplus = length_hint(self._iterator)
        if surplus >= _MAX_SURPLUS:
            warnings.warn(
                f"attach: len(loader) is {self._planned_length}, but the loader yields at least "
                f"{_MAX_SURPLUS} batches more. It may be endless, so epochs follow its length; to read it "
                "whole, correct __len__",
                stacklevel=2,
            )
        return 0 < surplus < _MAX_SURPLUS

    def _take_batch(self) -> _T | Marker:
        """Returns the next batch of the loader, or `NO_BATCH` once after each pass."""
        if self._iterator is None:
            self._iterator = iter(self._loader)
        try:
            return next(self._iterator)
        except StopIteration:
            self._iterator = None
            return Marker.NO_BATCH
