"""`DeviceCall` and `Routine`: NCCL sends a message speculatively, before the ranks know that they agree.

NCCL needs collectives of equal sizes at all ranks, but comparing the next messages first blocks the host. So
ranks remember which kind of message followed which, and only the predicted kind is sent without waiting. A
rank with another kind waits, learns whether any peer went ahead, and if so sends zeros of the predicted size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist

from dance.distributed.direct import torch_all_gather
from dance.distributed.execution import Execution
from dance.distributed.group import GroupState
from dance.distributed.streams import Download, upload
from dance.distributed.transport import Transport
from dance.distributed.two_level import TwoLevel
from dance.errors import DanceError
from dance.local_sgd.message import NOT_FINITE, Note, digest_of

_MOST_KINDS = 4096
_ROUTINES: WeakKeyDictionary[GroupState, tuple[Routine, Routine]] = WeakKeyDictionary()  # models, shards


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


@dataclass(kw_only=True)
class DeviceCall:
    """The two stages of a `StreamedMean` over NCCL.

    Attributes:
        via: The device of the model.
        peers: The sets of ranks that average with each other.
        check: Raises unless the notes of all ranks allow the message.
        average: Sends the message.
    """

    execution: Execution
    group: dist.ProcessGroup
    via: torch.device
    sharded: bool
    peers: Sequence[Sequence[int]]
    check: Callable[[Sequence[int]], None]
    average: Callable[[Transport], None]

    def run(self, note: Note, transport: Transport) -> None:
        """Sends the message of ``note``: at once if it is delayed and expected, else after the notes."""
        execution, rank = self.execution, self.group.rank()
        routine = _ROUTINES.setdefault(execution.state, (Routine(), Routine()))[self.sharded]
        kind = digest_of((note.kind, execution.request.two_hops))
        if execution.request.async_op and execution.device.type == "cuda" and routine.expects(kind):
            finite, undo = note.unchecked()
            gathered = self._gather(note.number(checked=False), finite)
            execution.work.check = partial(_check_late, execution, self.check, gathered, undo)
            routine.advance()
            return self.average(transport)
        notes, went = self._gather(note.number()).wait().T.tolist()
        ahead = any(went[other] for each in self.peers if rank in each for other in each)
        expected = routine.advance() if ahead else ()
        try:
            self.check(notes)
        except DanceError:
            for move in expected:
                move.send_zeros()
            raise
        moves: list[Move] = []
        inner = transport.inner if isinstance(transport, TwoLevel) else transport
        inner.observer = lambda start, tensors: moves.append(Move(start, tensors))
        self.average(transport)
        return None if ahead else routine.learn(kind, moves)

    def _gather(self, number: int, finite: torch.Tensor | None = None) -> Download:
        """Returns each rank's note, and whether it sends without waiting, which ``finite`` implies."""
        group, state = self.group, self.execution.state
        own = torch.tensor([number, finite is not None], dtype=torch.int64, device="cpu")
        own = upload(own, self.via if self.via.type == "cuda" else state.device)
        if finite is not None:
            own[:1].masked_fill_(~finite, NOT_FINITE)
        torch_all_gather(rows := own.new_empty(2 * group.size()), own, group=group, async_op=True).wait()
        self.execution.stats.bytes_sent += own.nbytes * (state.world - 1)
        return Download(rows.view(-1, 2))


def _check_late(
    execution: Execution, check: Callable[[Sequence[int]], None], notes: Download, undo: Callable[[], None]
) -> None:
    """Checks the notes of a message that went ahead. It holds no `DeviceCall`, which would hold the group."""
    execution.stats.found_nonfinite()  # completes the statistics
    try:
        check(notes.wait()[:, 0].tolist())
    except DanceError:
        undo()
        raise
