"""`DeviceCall` and `Routine`: NCCL sends a message speculatively, before the ranks know that they agree.

NCCL needs collectives of equal sizes at all ranks. If the host compared the notes first, it would wait for
the link and for the slowest rank whenever it sends, which ``delay`` and ``extra_steps`` exist to avoid. So
ranks remember which kind of message followed which, and only the predicted kind is sent without waiting. A
rank with another kind waits, learns whether any peer went ahead, and if so sends zeros of the predicted size.

A rank *goes ahead* if it sends without waiting for the notes. Messages are of the same kind if their
collectives have the same sizes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist

from dance.distributed.devices.streams import Download, upload
from dance.distributed.engine.execution import Execution
from dance.distributed.engine.group import GroupState
from dance.distributed.transports.direct import torch_all_gather
from dance.distributed.transports.transport import Transport
from dance.errors import DanceError
from dance.local_sgd.message import NOT_FINITE, Note, compute_digest

_MAX_KINDS = 4096
# For each group, by whether the model is sharded.
_ROUTINES: WeakKeyDictionary[GroupState, dict[bool, Routine]] = WeakKeyDictionary()


class RecordedCollective:
    """The call ``start(*tensors)`` of one of torch's collectives; keeps neither tensors nor group alive."""

    def __init__(self, start: partial[Any], tensors: Sequence[torch.Tensor]) -> None:
        self._start = partial(start, group=None)
        self._group = ref(start.keywords["group"])
        self._layouts = [(tensor.shape, tensor.dtype, tensor.device) for tensor in tensors]

    def send_zeros(self) -> None:
        """Repeats the collective with tensors of zeros."""
        zeros = [torch.zeros(shape, dtype=dtype, device=device) for shape, dtype, device in self._layouts]
        self._start(*zeros, group=self._group(), async_op=True).wait()


class _Successor(NamedTuple):
    """The kind of message that followed another one, and the collectives that sent it."""

    kind: int
    collectives: Sequence[RecordedCollective]


class Routine:
    """The order in which kinds of messages were sent; ranks that exchange them update it identically."""

    def __init__(self) -> None:
        self._last_kind: int | None = None
        self._successors: dict[int | None, _Successor] = {}  # by the kind of the message before

    def expects(self, kind: int) -> bool:
        """Returns whether ``kind`` followed the previous message the last time."""
        successor = self._successors.get(self._last_kind)
        return successor is not None and successor.kind == kind

    def advance(self) -> Sequence[RecordedCollective]:
        """Notes that some rank went ahead with the expected message, and returns its collectives."""
        successor = self._successors[self._last_kind]
        self._last_kind = successor.kind
        return successor.collectives

    def learn(self, kind: int, collectives: Sequence[RecordedCollective]) -> None:
        """Notes a message that all ranks have waited for and agreed on."""
        if len(self._successors) >= _MAX_KINDS:
            self._successors.clear()
        self._successors[self._last_kind] = _Successor(kind, collectives)
        self._last_kind = kind


@dataclass(kw_only=True)
class DeviceCall:
    """Compares the notes and sends the message, over NCCL.

    Attributes:
        peer_sets: The sets of ranks that average with each other.
        check_notes: Raises unless the notes of all ranks allow the message.
        average: Sends the message.
    """

    execution: Execution
    group: dist.ProcessGroup
    is_sharded: bool
    peer_sets: Sequence[Sequence[int]]
    check_notes: Callable[[Sequence[int]], None]
    average: Callable[[Transport], None]

    def run(self, note: Note, transport: Transport) -> None:
        """Sends the message of ``note``: at once if it is delayed and expected, else after the notes."""
        execution = self.execution
        routines = _ROUTINES.setdefault(execution.state, {})
        routine = routines.setdefault(self.is_sharded, Routine())
        # With ``two_hops`` the sums of shards are encoded and sent again, which takes other collectives.
        kind = compute_digest((note.kind, execution.request.two_hops))
        is_delayed_on_gpu = execution.request.async_op and execution.device.type == "cuda"
        has_known_sizes = all(bundle.codec.fixed_size for bundle in execution.bundles)
        if is_delayed_on_gpu and has_known_sizes and routine.expects(kind):
            self._send_ahead(note, transport, routine)
        else:
            self._send_after_notes(note, transport, routine, kind)

    def _send_ahead(self, note: Note, transport: Transport, routine: Routine) -> None:
        """Enqueues notes and message together; the notes are checked when the message is awaited."""
        undo = note.update.back_up()  # in case the notes turn out to forbid the message
        rows = self._gather_notes(note.to_number(check_finite=False), note.update.check_elements())
        self.execution.work.check = partial(_check_late, self.execution, self.check_notes, rows, undo)
        routine.advance()
        self.average(transport)

    def _send_after_notes(self, note: Note, transport: Transport, routine: Routine, kind: int) -> None:
        """Waits for the notes, and sends the message if they agree; ``routine`` learns its collectives."""
        rows = self._gather_notes(note.to_number()).wait()
        notes, went_ahead = rows.T.tolist()
        peers = next(ranks for ranks in self.peer_sets if self.group.rank() in ranks)
        peer_went_ahead = any(went_ahead[peer] for peer in peers)
        started_collectives = routine.advance() if peer_went_ahead else ()
        try:
            self.check_notes(notes)
        except DanceError:
            for collective in started_collectives:  # or the peers that went ahead would wait forever
                collective.send_zeros()
            raise

        collectives: list[RecordedCollective] = []
        transport.observe(lambda start, tensors: collectives.append(RecordedCollective(start, tensors)))
        self.average(transport)
        if not peer_went_ahead:
            routine.learn(kind, collectives)

    def _gather_notes(self, number: int, is_finite: torch.Tensor | None = None) -> Download:
        """Gathers a row from each rank: its note, and whether it goes ahead.

        A rank that goes ahead passes ``is_finite``, which only its GPU knows yet.
        """
        state = self.execution.state
        model_device = self.execution.request.first_tensor.device
        device = model_device if model_device.type == "cuda" else state.device
        goes_ahead = is_finite is not None
        row = upload(torch.tensor([number, goes_ahead], dtype=torch.int64, device="cpu"), device)
        if is_finite is not None:
            row[:1].masked_fill_(~is_finite, NOT_FINITE)
        rows = row.new_empty(2 * self.group.size())
        torch_all_gather(rows, row, group=self.group, async_op=True).wait()
        self.execution.stats.bytes_sent += row.nbytes * (state.world - 1)
        return Download(rows.view(-1, 2))


def _check_late(
    execution: Execution,
    check_notes: Callable[[Sequence[int]], None],
    rows: Download,
    undo: Callable[[], None],
) -> None:
    """Checks the notes of a message that went ahead, and calls ``undo`` before it raises their error.

    This is no method of `DeviceCall`, because the call's handle would then keep the group alive.
    """
    execution.stats.found_nonfinite()  # waits for the GPU's report, which completes the statistics
    notes, _ = rows.wait().T.tolist()
    try:
        check_notes(notes)
    except DanceError:
        undo()
        raise
