"""`StreamedMean`: a mean over all ranks of vectors that never exist in memory as a whole.

The call has two stages. First each rank checks its input and sends all others a note of 64 bits; unless all
notes are equal the call ends there, with nothing changed at any rank. Then one all-reduce reads, encodes,
adds and stores the vectors span by span. Uncompressed vectors are sent in packets, too. Over NCCL the
expected message of a `Routine` does not wait for the notes, and is rolled back if they differ.

Between sites, whole buffers are read and reduced in two levels. Their errors are then divided equally among
the ranks of the site, so that replicas within a site keep equal states.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.base.site_names import is_invited
from dance.codecs import Codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.all_reduce import AllReduce
from dance.distributed.buffers import EncodeBuffer, placeholder
from dance.distributed.device import DeviceCall, torch_all_gather
from dance.distributed.execution import Running
from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import Hierarchy
from dance.distributed.request import Bundle, CodecLike, Request, choose_codecs
from dance.distributed.routine import Move
from dance.distributed.staging import is_staged, lent_to_threads
from dance.distributed.streams import Download, Stopwatch, upload
from dance.distributed.two_level import Share, TwoLevelCall
from dance.distributed.wire import CallId
from dance.distributed.wire_call import WireCall
from dance.distributed.work import Work
from dance.errors import DanceError, NonFiniteError
from dance.plan import CHUNK_NUMEL, plan

_NOT_READY, _NOT_FINITE = 0, 1  # notes that end a call even if all ranks send them
_WINDOW_NBYTES = 1 << 22
_HUB_PARTS, _HUB_NUMEL = 32, 1 << 15
_DEVICE_NUMEL = 1 << 23  # of a buffer on a GPU, where a kernel launch costs more than a cache miss


class NotesDifferError(DanceError):
    """The ranks of a `StreamedMean` were about to send different things; all of them raise it."""


@dataclass(frozen=True)
class Note:
    """Describes the messages that a rank is about to send.

    Attributes:
        kind: Everything that the message sizes depend on.
        position: Other values that must be equal at all ranks; None if this rank is not ready to send.
        is_finite: Returns whether the input is finite.
        unchecked: Returns that as a tensor, and a function that undoes the call's changes.
    """

    kind: object
    position: object
    is_finite: Callable[[], bool]
    unchecked: Callable[[], tuple[torch.Tensor, Callable[[], None]]]

    def number(self, *, checked: bool = True) -> int:
        """Returns the 64-bit value that the ranks compare."""
        if checked and not self.is_finite():
            return _NOT_FINITE
        return _NOT_READY if self.position is None else _digest(self.position) | 2


def _digest(value: object) -> int:
    return int.from_bytes(hashlib.sha256(repr(value).encode()).digest()[:7], "little")


class _Read(EncodeBuffer):
    """A buffer whose ``values`` were read as a whole, with the residuals of the original."""

    def __init__(self, of: EncodeBuffer, values: torch.Tensor) -> None:
        super().__init__(of.codec, values, None, of.key, of.seed, of.step, of.rank)
        self.residual_of, self.keep = of.residual_of, of.keep  # type: ignore[method-assign]


class Derived(EncodeBuffer):
    """A buffer that sends a function of the whole buffer ``source``, such as its factors, to all ranks."""

    gathers = True
    source: EncodeBuffer

    def over(self, share: EncodeBuffer) -> Derived:
        """Returns this buffer for another source, whose values it replaces by the sum over all ranks."""
        raise NotImplementedError


class _Undivided(Share):
    gathers = True


class StreamedMean:
    """One call; the constructor chooses the codecs, and `start` sends the buffers made for them.

    Args:
        caller: The prefix of error messages.
        sizes: Elements by key.
        codec: A codec or a policy, as for `dance.distributed.all_reduce`.
        feedback: Only checked against the codecs; buffers bring their own residuals.
        two_hops: See `AllReduce`.
        levels: The sites of ``group``, if it has any.
        sharded: Whether the ranks of a site hold different shards, which only their own lanes average.
            ``sizes`` are those of all shards together.
    """

    def __init__(
        self,
        caller: str,
        sizes: Mapping[str, int],
        codec: CodecLike,
        *,
        group: dist.ProcessGroup | None,
        device: torch.device,
        feedback: ErrorFeedback | None,
        two_hops: bool,
        levels: Hierarchy | None = None,
        sharded: bool = False,
    ) -> None:
        self._caller, self._levels, self._sharded = caller, levels, sharded
        self._group, state = group_and_state(group)
        self._state = state = state if levels is None else levels.state
        self.rank = state.rank
        """The sender of this rank's packets, for their seeds."""
        self._adds = levels is not None and not sharded  # whether the ranks of a site are added up first
        self._via, self.two_hops = device, two_hops
        at_hub = is_invited() and state.world > 2
        plain = isinstance(codec, Codec) or not sizes
        keyed = [(tuple(sizes), sum(sizes.values()))] if plain else [((k,), n) for k, n in sizes.items()]
        codec = codec if sizes and state.world > 1 else "none"
        inputs = [Bundle(codec, [placeholder(n, torch.float32, device)], keys, ()) for keys, n in keyed]
        self._request = Request(
            *(None, True, feedback, 0, None, "zero"),
            collective="all_reduce",
            inputs=inputs,
            op=dist.ReduceOp.AVG,
            direct=None,
            on_host=lambda call, buffers, _: _reduce_on_host(call, buffers, two_hops=two_hops, at_hub=at_hub),
            on_device=lambda call, buffers, _: _reduce_on_device(call, buffers),
            two_hops=two_hops,
            shares=(1, 1) if levels is None else (len(levels.lanes), levels.num_lanes),
        )
        with state.beside(device):
            self._bundles, _ = choose_codecs(self._request, state)
        self.codecs = [([key for key in each.keys if key is not None], each.codec) for each in self._bundles]
        """Each codec with its keys."""
        self.device, self._over_wire = state.route(device, [each for _, each in self.codecs])
        """The device on which buffers are encoded and residuals are stored."""
        lanes = self._request.shares[1] if self._adds else 1
        self.buffer_numel = lanes * CHUNK_NUMEL * max(2, state.world) if self._over_wire else _DEVICE_NUMEL
        """The most elements that one buffer should have."""
        if at_hub and self._over_wire:  # in many parts, so that sums go out while others still come in
            self.buffer_numel = min(max(sum(sizes.values()) // _HUB_PARTS, _HUB_NUMEL), CHUNK_NUMEL)

    def start(self, buffers: Sequence[EncodeBuffer], note: Note, *, numel: int, wait: bool) -> Work:
        """Replaces ``buffers`` by their means, in the group's stream, or its thread unless ``wait``.

        They represent ``numel`` elements. The `Work` raises NonFiniteError if the input of any rank is not
        finite, and `NotesDifferError` if one is not ready or their notes differ.
        """
        state = self._state
        running = Running(self._request, state, self._bundles, "")
        stats = running.stats
        served, lanes = self._request.shares
        running.is_typical = 2 * numel * (lanes if self._sharded else 1) > stats.numel
        sent = numel * served // lanes if self._adds else numel
        stats.numel, stats.raw_bytes = numel, plan("all_reduce", "none", sent, state.world).bytes_sent
        stats.codec = " + ".join(dict.fromkeys(str(each) for _, each in self.codecs))
        stats.algorithm = "direct" if all(each.uncompressed for each in self._bundles) else "streamed"
        state.calls += 1
        call = CallId(state.calls, "all_reduce", not self._adds)
        task = partial(running.execute, partial(self._on_host, running, call, buffers, note))
        if not self._over_wire:
            running.work.check = stats.found_nonfinite  # completes the statistics
            with state.beside(self.device):
                running.enqueue(self.device, partial(self._on_device, running, buffers, note, wait), buffers)
                running.share_figures(self._group)
        elif wait or is_staged(self._via):
            with lent_to_threads(self._via):
                state.worker.run(task)
            running.share_figures(self._group)
        else:
            running.share_figures(self._group)  # ahead of the payloads, which take longer
            state.worker.submit(task)
        # The group's thread must not hold the last reference to the group.
        del self._group
        return running.work

    def _on_host(self, running: Running, call: CallId, buffers: Sequence[EncodeBuffer], note: Note) -> None:
        state, levels, own = self._state, self._levels, note.number()
        if state.world == 1:
            self._check(running, [own])
            for buffer in buffers:
                span = 0, buffer.values.numel()
                buffer.store(span, buffer.read(span))
            return
        wire_call = partial(WireCall, state.wire, call, running.stats, "zero")
        notes = torch.empty(state.world if levels is None else levels.world, dtype=torch.int64, device="cpu")
        if levels is None:
            _trade_notes(own, wire_call(), (), notes)
        else:
            gather = replace(self._request, collective="all_gather", on_host=partial(_trade_notes, own))
            TwoLevelCall(levels, gather, wire_call(), [notes[:1]]).run(notes)
        self._check(running, notes.tolist())
        self._average(wire_call(), buffers)

    def _on_device(
        self, running: Running, buffers: Sequence[EncodeBuffer], note: Note, wait: bool, watch: Stopwatch
    ) -> None:
        group, routine, moves = self._group, self._state.routines[self._sharded], list[Move]()
        call = DeviceCall(group, running.stats, self._via, watch, not self._adds, self.two_hops, moves)
        kind = _digest((note.kind, self.two_hops))
        if not wait and self.device.type == "cuda" and routine.expects(kind):
            finite, undo = note.unchecked()
            gathered = self._gather(call, note.number(checked=False), finite)
            running.work.check = partial(self._check_late, running, gathered, undo)
            routine.advance()
            return self._average(call, buffers)
        notes, went = self._gather(call, note.number()).wait().T.tolist()
        ahead = any(went[rank] for each in self._peers(len(went)) if group.rank() in each for rank in each)
        expected = routine.advance() if ahead else ()
        try:
            self._check(running, notes)
        except DanceError:
            for move in expected:
                move.send_zeros()
            raise
        self._average(call, buffers)
        return None if ahead else routine.learn(kind, moves)

    def _gather(self, call: DeviceCall, number: int, finite: torch.Tensor | None = None) -> Download:
        """Returns each rank's note, and whether it sends without waiting, which ``finite`` implies."""
        own = torch.tensor([number, finite is not None], dtype=torch.int64, device="cpu")
        own = upload(own, self._via if self._via.type == "cuda" else self._state.device)
        if finite is not None:
            own[:1].masked_fill_(~finite, _NOT_FINITE)
        torch_all_gather(rows := own.new_empty(2 * call.world), own, group=call.group, async_op=True).wait()
        call.stats.bytes_sent += own.nbytes * (self._state.world - 1)
        return Download(rows.view(-1, 2))

    def _check_late(self, running: Running, gathered: Download, undo: Callable[[], None]) -> None:
        running.stats.found_nonfinite()  # completes the statistics
        try:
            self._check(running, gathered.wait()[:, 0].tolist())
        except DanceError:
            undo()
            raise

    def _average(self, call: WireCall | DeviceCall, buffers: Sequence[EncodeBuffer]) -> None:
        levels, request = self._levels, self._request
        if not buffers:
            return
        if levels is None:
            way: Any = request.on_host if isinstance(call, WireCall) else request.on_device
            way(call, buffers, None)
        elif self._sharded:
            values = buffers[0].values
            TwoLevelCall(levels, request, call, [values]).on_lane(levels.index, values, buffers, values)
        else:
            for some in _batches(buffers, self.buffer_numel):
                read = [*map(_read_whole, some)]
                _in_two_levels(
                    TwoLevelCall(levels, request, call, [each.values for each in read], read), read
                )

    def _peers(self, world: int) -> list[Sequence[int]]:
        """Returns the sets of ranks that average with each other."""
        return [*zip(*self._levels.sites, strict=True)] if self._levels and self._sharded else [range(world)]

    def _check(self, running: Running, notes: Sequence[int]) -> None:
        """Raises unless the notes of all ranks that average with each other are equal."""
        alike = all(len({notes[rank] for rank in each}) == 1 for each in self._peers(len(notes)))
        if alike and _NOT_READY not in notes and _NOT_FINITE not in notes:
            return
        running.is_typical = False
        ranks = [str(rank) for rank, each in enumerate(notes) if each == _NOT_FINITE]
        if ranks:
            raise NonFiniteError(
                f"{self._caller}: a parameter of rank {', '.join(ranks)} is NaN or infinite, so no rank took "
                "this outer step; load a checkpoint, or set that parameter to finite values"
            )
        raise NotesDifferError(f"{self._caller}: the ranks were about to send different tensors")


def _trade_notes(own: int, call: WireCall, _: object, notes: torch.Tensor) -> None:
    with call.running(()):
        call.start(lambda message: None, [], own)
    notes.copy_(notes.new_tensor([call.notes.get(rank, own) for rank in range(call.world)]))


def _reduce_on_host(call: WireCall, buffers: Sequence[EncodeBuffer], **options: Any) -> None:
    window_nbytes = 8 * _WINDOW_NBYTES if options["at_hub"] else _WINDOW_NBYTES  # each empties the pipeline
    AllReduce(call, [*map(_as_sent, buffers)], window_nbytes=window_nbytes, **options).run()


def _reduce_on_device(of: DeviceCall, buffers: Sequence[EncodeBuffer]) -> None:
    for buffer in map(_as_sent, buffers):
        span = 0, buffer.values.numel()
        values = buffer.read(span)
        call = replace(of, _packets=[])  # frees those of the previous buffer
        if buffer.gathers:
            vectors = values.new_empty(call.world, len(values))
            call.all_gather(_Read(buffer, values), vectors)
            buffer.store_each(vectors.unbind())
            continue
        if call.world > 1:
            call.all_reduce([_Read(buffer, values)])
        buffer.store(span, values)


def _source(buffer: EncodeBuffer) -> EncodeBuffer:
    return buffer.source if isinstance(buffer, Derived) else buffer


def _batches(buffers: Sequence[EncodeBuffer], most_numel: int) -> Iterator[list[EncodeBuffer]]:
    """Yields the buffers in groups of about ``most_numel`` elements, each of which takes a round trip."""
    some, numel = [], 0
    for buffer in buffers:
        some.append(buffer)
        numel += len(_source(buffer).values)
        if numel >= most_numel or buffer is buffers[-1]:
            yield some
            some, numel = [], 0


def _read_whole(buffer: EncodeBuffer) -> Share:
    source, kind = _source(buffer), _Undivided if buffer.gathers else Share
    span, seeds = (0, len(source.values)), (source.key, source.seed, source.step, source.rank)
    return kind(source.codec, source.read(span), None, *seeds, whole=buffer, errors=source.residual_of(span))


def _as_sent(buffer: EncodeBuffer) -> EncodeBuffer:
    """Returns the buffer in which a lane sends its share of `_read_whole`; any other as it is."""
    if isinstance(buffer, Share) and isinstance(buffer.whole, Share):
        original = buffer.whole.whole
        return original.over(buffer) if isinstance(original, Derived) else buffer
    return buffer


def _in_two_levels(call: TwoLevelCall, read: Sequence[Share]) -> None:
    call.run(read[0].values)
    for each, spans in zip(read, call.lane_spans(), strict=True):
        source, span = _source(each.whole), (0, len(each.values))
        if each.errors is not None:
            call.settle([each.errors], [spans])
            source.keep(span, each.errors / call.levels.size, None)
        source.store(span, each.values)
