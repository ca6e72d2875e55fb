"""The iterator that `AttachedGan.batches` returns, and the lookup of its length.

An epoch lasts as long as the longest loader of any rank. A script may call `len` at one rank only, so the
lookup cannot be a collective. Instead each rank publishes "EPOCH LENGTH" in the run's key-value store, where
EPOCH is the epoch since which its loader has had that length.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress

from dance.distributed.members import Members, Notes
from dance.errors import PeerError

_UNSIZED = "unsized"
_POLL_S = 0.05
_WAIT_S = 600.0
_GRACE_S = 3.0  # for the other loaders to change in the same epoch as this one


class Batches[T](Iterator[T]):
    """The batches of one epoch; its length is that of the longest loader of any site."""

    def __init__(self, batches: Generator[T], count_batches: Callable[[], int]) -> None:
        self._batches = batches
        self._count_batches = count_batches
        self._length: int | None = None
        self._num_yielded = 0
        self._has_ended = False

    def __iter__(self) -> Batches[T]:
        """Returns this iterator, or raises ValueError if the script tries to reuse it for another epoch."""
        has_yielded_all = self._num_yielded > 0 and self._num_yielded == self._length
        if self._has_ended or has_yielded_all:
            raise ValueError(
                "attach: the result of gan.batches lasts for one epoch, and is used up. Call gan.batches in "
                "every epoch; under Lightning in train_dataloader, with reload_dataloaders_every_n_epochs=1"
            )
        return self

    def __next__(self) -> T:
        try:
            batch = next(self._batches)
        except StopIteration:
            self._has_ended = True
            raise
        self._num_yielded += 1
        return batch

    def __len__(self) -> int:
        if self._length is None:
            self._length = self._count_batches()
        return self._length

    def __bool__(self) -> bool:
        """Returns True. Without this method Python would call `__len__`, which may wait or raise."""
        return True

    def close(self) -> None:
        """Leaves the epoch, as ``break`` does."""
        self._batches.close()


class LoaderLengths:
    """The lengths of all ranks' loaders."""

    def __init__(self, rank: int, members: Members | None, notes: Notes) -> None:
        self._rank = rank
        self._members = members
        self._store = notes
        self._length_texts: dict[int, str] = {}  # by rank; this cache outlasts a restart of the store
        self._changed_epoch = 0  # in which the length of this rank's loader last changed
        self._changed_s = -math.inf
        self._longest: dict[tuple[int, int], int] = {}  # by the epoch and the length of this rank's loader
        self._store.set(f"loader/{rank}", "")  # an earlier run may have used this store

    def publish(self, epoch: int, length: int | None) -> None:
        """Stores the length of this rank's loader if it is new; None stands for a loader without a length."""
        text = _UNSIZED if length is None else str(length)
        previous_text = self._length_texts.get(self._rank)
        if text == previous_text:
            return
        if previous_text is not None:
            self._changed_epoch = epoch
            self._changed_s = time.monotonic()
        with suppress(RuntimeError):  # training does not depend on the store
            self._store.set(f"loader/{self._rank}", f"{epoch} {text}")
            self._length_texts[self._rank] = text

    def find_longest(self, epoch: int, own_length: int, ranks: tuple[int, ...]) -> int:
        """Returns the greatest length among ``ranks``. Like `len` it raises TypeError if one has none."""
        if (epoch, own_length) not in self._longest:
            self._wait_for_lengths(ranks)
            texts = {rank: self._length_texts.get(rank, "0") for rank in ranks}  # a lost rank may have none
            if unsized_ranks := [rank for rank in ranks if texts[rank] == _UNSIZED]:
                raise TypeError(
                    f"attach: the epoch has no length, because the loader of rank {unsized_ranks[0]} has none"
                )
            self._longest = {(epoch, own_length): max(map(int, texts.values()))}
        return self._longest[epoch, own_length]

    def _wait_for_lengths(self, ranks: Sequence[int]) -> None:
        """Polls the store until the lengths of all live ``ranks`` are known."""
        deadline_s = time.monotonic() + _WAIT_S
        while ranks := self._read_lengths(ranks):
            if time.monotonic() > deadline_s:
                raise PeerError(
                    f"attach: len(gan.batches(loader)) has waited {_WAIT_S:g} s for the loader of rank "
                    f"{ranks[0]}; call it at that rank too"
                )
            time.sleep(_POLL_S)

    def _read_lengths(self, ranks: Sequence[int]) -> list[int]:
        """Reads the entries of ``ranks`` in one request, and returns the live ranks that are still awaited.

        If this rank's length has just changed, that of a peer probably changes too. So an entry from an
        earlier epoch is accepted only after a grace period.
        """
        entries = None
        with suppress(RuntimeError):
            entries = self._store.get_all([f"loader/{rank}" for rank in ranks])
        awaited_ranks = set(ranks)
        for rank, entry in zip(ranks, entries or (), strict=False):
            if entry:
                epoch, text = entry.split()
                self._length_texts[rank] = text
                if int(epoch) >= self._changed_epoch:
                    awaited_ranks.remove(rank)
        if time.monotonic() > self._changed_s + _GRACE_S:
            awaited_ranks.difference_update(self._length_texts)
        if self._members is not None:
            awaited_ranks.intersection_update(self._members.training())
        return sorted(awaited_ranks)
