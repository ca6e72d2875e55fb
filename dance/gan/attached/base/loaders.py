"""Reads a rank's loader during an epoch, and counts its batches and its samples."""

from __future__ import annotations

import logging
import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Sequence, Sized
from enum import Enum, auto
from itertools import islice
from operator import length_hint
from typing import Protocol

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DistributedSampler, RandomSampler, WeightedRandomSampler

from dance.gan.common.trees import find_tensors

_MAX_SURPLUS = 32  # a loader that exceeds its length by so many batches may be endless


class Marker(Enum):
    """Stands for the absence of a batch. None cannot do so, because a loader may yield it."""

    NO_BATCH = auto()


class BatchCounts:
    """The numbers of batches of the loaders whose `len` is wrong, by their type and that length.

    So they outlast an epoch, even if the script builds a new loader for each.
    """

    def __init__(self) -> None:
        self.corrections: dict[str, int] = {}
        self._was_empty = False

    @staticmethod
    def make_key(loader: object, stated_length: int | None) -> str:
        return f"{type(loader).__qualname__}:{stated_length}"

    def find_length(self, loader: object, stated_length: int | None) -> int | None:
        return self.corrections.get(self.make_key(loader, stated_length), stated_length)

    def record_pass(self, key: str, length: int | None, num_batches: int) -> None:
        """Adopts the ``num_batches`` of a complete pass, and warns the first time that they differ."""
        if length is None and num_batches == 0:
            self.name_empty_loader()
        if length is None or length == num_batches:
            return
        if key not in self.corrections:
            warnings.warn(
                f"attach: len(loader) is {length}, but the loader has yielded {num_batches} batches. "
                "Epochs follow the batches, at the latest from the next one on. If a schedule uses "
                "len(gan.batches(loader)), let __len__ count batches",
                stacklevel=2,
            )
        self.corrections[key] = num_batches or length  # 0 would keep the loader from being read again

    def name_empty_loader(self) -> None:
        if not self._was_empty:
            self._was_empty = True
            logging.getLogger("dance.gan").warning(
                "dance.gan: the loader of this site is empty, so it does not train. Make a new iterator for "
                "each epoch; with fewer samples than a batch, pass drop_last=False or a smaller batch_size"
            )


class BatchSource[T](Protocol):
    """Where the loop over batches takes them from; `EpochReader` explains the methods."""

    def check_done(self, *, is_at_planned_end: bool) -> bool: ...

    def read(self) -> T | Marker: ...


class EpochReader[T]:
    """Reads ``loader`` again and again. In the first pass it reads ahead, to find the end in time."""

    def __init__(self, loader: Iterable[T], length: int | None, counts: BatchCounts, key: str) -> None:
        self._loader = loader
        self._iterator: Iterator[T] | None = None  # of the current pass
        self._planned_length = length
        self._counts = counts
        self._key = key
        self._next_batches: deque[T] = deque()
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

    def read(self) -> T | Marker:
        """Returns the next batch, starting a new pass if needed; `NO_BATCH` if that is empty."""
        if self._is_first_pass and not self._next_batches:
            self._fetch()
        if self._next_batches:
            return self._next_batches.popleft()
        batch = self._take_batch()
        return self._take_batch() if batch is Marker.NO_BATCH else batch

    def _look_ahead(self, is_at_planned_end: bool) -> None:
        if self._planned_length is not None and self._num_read < self._planned_length:
            if not is_at_planned_end:  # after a resume or a return, the epoch ends before the loader
                self._fetch()
        elif self._planned_length is None or self._key in self._counts.corrections or self._has_surplus():
            self._fetch()
        else:
            self._is_first_pass = False

    def _fetch(self) -> None:
        """Queues the next batch of the first pass, or ends that pass."""
        batch = self._take_batch()
        if batch is Marker.NO_BATCH:
            self._is_first_pass = False
            self._counts.record_pass(self._key, self._planned_length, self._num_read)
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

    def _take_batch(self) -> T | Marker:
        """Returns the next batch of the loader, or `NO_BATCH` once after each pass."""
        if self._iterator is None:
            self._iterator = iter(self._loader)
        try:
            return next(self._iterator)
        except StopIteration:
            self._iterator = None
            return Marker.NO_BATCH


class ContinuedLoader[T]:
    """Yields whole passes over a loader, each from the batch at which the last one was left."""

    def __init__(self) -> None:
        self._loader: Iterable[T] = ()
        self._batches: Iterator[T] = iter(())
        self._position = 0

    def set_loader(self, loader: Iterable[T], length: int | None) -> None:
        """Takes the loader of an epoch. One that the script has built anew is read up to the position.

        Without a ``length`` a new loader is read from its start, as it may be the next slice of a stream.
        """
        if length is not None:
            self._position %= length
        elif loader is not self._loader:
            self._position = 0
        if loader is not self._loader and self._position > 0:
            self._batches = islice(loader, self._position, None)
        self._loader = loader

    def __iter__(self) -> Iterator[T]:
        first_position = self._position
        if first_position == 0:
            self._batches = iter(self._loader)
        yield from self._read(None)
        self._position = 0
        if first_position > 0:
            self._batches = iter(self._loader)
            yield from self._read(first_position)

    def _read(self, max_batches: int | None) -> Iterator[T]:
        for batch in islice(self._batches, max_batches):
            self._position += 1
            yield batch


def count_samples(loader: object) -> int | None:
    """Returns how many different samples ``loader`` draws from, if that shows without reading it."""
    if isinstance(loader, (list, tuple, Tensor)):
        firsts = [next(find_tensors(batch), None) for batch in loader]
        return sum(len(tensor) for tensor in firsts if tensor is not None and tensor.dim() > 0)
    if hasattr(loader, "iterable"):  # a progress bar
        return count_samples(loader.iterable)
    dataset = getattr(loader, "dataset", None)
    dataset_size = get_length(dataset)
    if dataset_size is None:
        return None
    batch_sampler = getattr(loader, "batch_sampler", None)
    if isinstance(batch_sampler, (list, tuple)):
        return min(sum(map(len, batch_sampler)), dataset_size)
    sampler = getattr(loader if batch_sampler is None else batch_sampler, "sampler", None)
    sampler = getattr(sampler, "sampler", sampler)  # a BatchSampler may stand in either place
    if isinstance(sampler, WeightedRandomSampler):  # the length of these two is only that of an epoch
        return int(sampler.weights.count_nonzero())
    if isinstance(sampler, RandomSampler):
        return len(sampler.data_source)
    indices = sampler if isinstance(sampler, Tensor) else getattr(sampler, "indices", sampler)
    if isinstance(indices, DistributedSampler):
        return min(len(indices), dataset_size)
    if isinstance(indices, (Sequence, Tensor, np.ndarray)):
        return min(_count_indices(indices), dataset_size) or dataset_size  # it may fill them later
    return dataset_size


def _count_indices(indices: Sequence[object] | Tensor | NDArray[np.generic]) -> int:
    """A sampler may group its indices by class or by batch. A string or a tuple is a single key."""
    if len(indices) == 0 or isinstance(indices[0], (str, bytes, tuple)) or get_length(indices[0]) is None:
        return len(indices)
    return sum(get_length(group) or 0 for group in indices)


def get_length(loader: object) -> int | None:
    """Returns the length of a loader or a dataset, or None if it has none."""
    if not isinstance(loader, Sized):
        return None
    try:
        return len(loader)
    except TypeError:  # from a DataLoader of a stream
        return None
