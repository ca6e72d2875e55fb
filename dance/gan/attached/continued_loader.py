"""Lets a site that skips steps see all of its data, although it reads only a part in each epoch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Generic, TypeVar

_T = TypeVar("_T")


class ContinuedLoader(Generic[_T]):
    """Yields whole passes over a loader, each from the batch at which the last one was left."""

    def __init__(self) -> None:
        self._loader: Iterable[_T] = ()
        self._batches: Iterator[_T] = iter(())
        self._position = 0

    def set_loader(self, loader: Iterable[_T], length: int | None) -> None:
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

    def __iter__(self) -> Iterator[_T]:
        first_position = self._position
        if first_position == 0:
            self._batches = iter(self._loader)
        yield from self._read(None)
        self._position = 0
        if first_position > 0:
            self._batches = iter(self._loader)
            yield from self._read(first_position)

    def _read(self, max_batches: int | None) -> Iterator[_T]:
        for batch in islice(self._batches, max_batches):
            self._position += 1
            yield batch
