"""`Routine`: lets NCCL send a message speculatively, before the ranks know whether they agree on it.

NCCL needs collectives of equal sizes at all ranks, but comparing the next messages first blocks the host. So
ranks remember which kind of message followed which, and only the predicted kind is sent without waiting. A
rank with another kind waits, learns whether any peer went ahead, and if so sends zeros of the predicted size.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import ref

import torch

_MOST_KINDS = 4096


class Move:
    """The call ``start(*tensors)`` of one of torch's collectives; keeps neither tensors nor group alive."""

    def __init__(self, start: partial[Any], tensors: Sequence[torch.Tensor]) -> None:
        self._start, self._group = partial(start, group=None), ref(start.keywords["group"])
        self._tensors = [(each.shape, each.dtype, each.device) for each in tensors]

    def send_zeros(self) -> None:
        """Repeats the collective with tensors of zeros."""
        zeros = [torch.zeros(shape, dtype=dtype, device=device) for shape, dtype, device in self._tensors]
        self._start(*zeros, group=self._group(), async_op=True).wait()


class Routine:
    """The order in which kinds of messages were sent; ranks that exchange them update it identically."""

    def __init__(self) -> None:
        self._last: int | None = None
        self._next: dict[int | None, tuple[int, Sequence[Move]]] = {}

    def expects(self, kind: int) -> bool:
        """Returns whether ``kind`` followed the previous message the last time."""
        return self._last in self._next and self._next[self._last][0] == kind

    def advance(self) -> Sequence[Move]:
        """Notes that some rank went ahead with the expected message, and returns its collectives."""
        self._last, moves = self._next[self._last]
        return moves

    def learn(self, kind: int, moves: Sequence[Move]) -> None:
        """Notes a message that all ranks have waited for and agreed on."""
        if len(self._next) >= _MOST_KINDS:
            self._next.clear()
        self._next[self._last], self._last = (kind, moves), kind
