"""Gives the loops of a run a length, for schedules and progress bars."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Any


class SizedIterable[Item]:
    """Calls ``iterate`` for each loop over it, and ``count`` for its length."""

    def __init__(self, iterate: Callable[[], Iterator[Item]], count: Callable[[], int]) -> None:
        self._iterate = iterate
        self._count = count

    def __iter__(self) -> Iterator[Item]:
        return self._iterate()

    def __len__(self) -> int:
        return self._count()


class SizedGenerator[Item](Generator[Item]):
    """Acts as ``generator``, and calls ``count`` for its length."""

    def __init__(self, generator: Generator[Item], count: Callable[[], int]) -> None:
        self._generator = generator
        self._count = count

    def send(self, value: None, /) -> Item:
        return self._generator.send(value)

    def throw(self, *error: Any) -> Item:
        return self._generator.throw(*error)

    def __len__(self) -> int:
        return self._count()

    def __bool__(self) -> bool:
        return True
