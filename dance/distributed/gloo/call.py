"""Messages of one call of a collective, point to point over a gloo group.

A collective sends in one or two phases, each a sequence of messages from every source. The first message of a
phase is announced: its first header is sent alone, and the rest is received only when that header has been
checked, with the sizes that this rank expects. So a mismatched peer is noticed before it can send too much
(gloo aborts the receiver of an over-long message). Messages of varying size are announced too. A payload to a
peer that also sends waits until that peer's first header has been checked; headers never wait.

Time on the wire is measured from an announcement on, or from this rank's own announcement if that is later:
time that a sender spends computing first is not counted.

Tags follow from the number of the call, so that stray messages of a faulty peer are never received by a later
call. The first message of a phase has the same tag in every collective, and its header says which call it
belongs to (`CallId`). A rank that has no data for a peer sends it an empty header instead. So of any
two ranks that make different calls both notice it at once.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from dance.codecs import HEADER_NBYTES, Uncompressed
from dance.codecs.header import Header, parse_header
from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.call_id import CallId, difference, is_same_call
from dance.distributed.gloo.wire import (
    FLAGS,
    NONFINITE,
    RECEIVE_FRAMING_NBYTES,
    REFUSED,
    SEND_FRAMING_NBYTES,
    Incoming,
    Outgoing,
    PacketSpec,
    Wire,
    layout,
)
from dance.distributed.lifetime import LOOK_S
from dance.distributed.timeouts import drains
from dance.distributed.work import CallStats
from dance.errors import FrameError, NonFiniteError, PeerError

_FIRST_TAG = (1 << 30) + (1 << 21)  # clear of ProcessGroupExchange and of the small tags of other users
_TAGS_PER_CALL = 1 << 11
_TAGS_PER_PHASE = 1 << 10
_CALLS = 1 << 18
MAX_MESSAGES = _TAGS_PER_PHASE // 2  # per phase and source
_EMPTY = PacketSpec(Uncompressed(), 0)
_ENDED = RuntimeError("the process group has ended")


class WireCall:
    """Messages of one call, in both directions, and its statistics.

    The collective encodes and sends on the calling thread. A thread for each source receives, so that a slow
    peer delays no other; it calls ``accept(message)`` as soon as a message has arrived and was checked, with
    the packets in order and None for a refused one.
    """

    def __init__(self, wire: Wire, call: CallId, stats: CallStats, nonfinite: str) -> None:
        self._wire = wire
        self._stats = stats
        self._call = call
        self._raises_nonfinite = nonfinite == "raise"
        self._name = call.collective
        self.rank, self.world = wire.rank, wire.world
        self.peers = [rank for rank in range(wire.world) if rank != wire.rank]
        if wire.broken is not None:
            raise PeerError(wire.broken)
        self._number = call.number
        self._call_bits = call.bits()
        self._tag = _FIRST_TAG + self._number % _CALLS * _TAGS_PER_CALL
        self._flags = 0  # NONFINITE, REFUSED: of this rank and of all headers that it has received
        self._nonfinite_ranks: list[int] = []  # ranks whose packets have that flag
        self._errors: dict[int, Exception] = {}  # by source; the first of each
        self._errors_reported_by_peers: dict[int, Exception] = {}  # by peer, which refused a packet
        self._mismatched_peers: set[int] = set()  # sources that appear to be in a different call
        self._failure: Exception | None = None  # the group is unusable
        self._left_behind = False  # threads that wait in gloo for a group that is gone
        self._under_way = False  # from `start` until everything is received and sent
        self._condition = threading.Condition()
        self._receiving = 0
        self._accepting = 0  # threads that are inside `accept`
        self._inline: list[Callable[[], None]] = []
        self._intervals: list[tuple[float, float]] = []  # when payloads were on the wire, in seconds
        self._deliveries: list[tuple[int, int, float]] = []  # for the meters: source, bytes, seconds
        self._announced_s: dict[int, float] = {}  # by target: when this rank announced its own payload
        self._bytes_sent = 0
        self.numbers: dict[int, int] = {}  # by source: the number in its empty header
        self._finalize_s = 0.0  # time for checksums and headers of sent packets
        # Several threads append to these.
        self._bytes_received: list[int] = []
        self.decode_s: list[float] = []
        self._check_s: list[float] = []  # checks of received packets
        self._begin_window()

    def _begin_window(self) -> None:
        self._wire.receiving.reset()
        self._wire.sending.reset()
        self._deadline_s = time.monotonic() + self._wire.timeout_s
        self._sends: list[tuple[Any, int]] = []
        self._announced: set[tuple[int, int]] = set()  # (phase, target)
        self._expected: dict[int, list[Incoming]] = {}
        self._held_back: dict[int, list[tuple[torch.Tensor, int]]] = {}  # by target: not to be sent yet
        self._arrived: dict[tuple[int, int], int] = {}

    def next_window(self) -> None:
        """Waits for all messages so far; the following ones start with new phases and reuse their memory."""
        self._finish()
        if self._mismatched_peers:
            self._raise_first()
        self._begin_window()

    @contextlib.contextmanager
    def running(self, buffers: Sequence[EncodeBuffer]) -> Iterator[None]:
        """Context of the whole collective, which encodes ``buffers``: waits for messages still in flight at
        its end, and fills in the statistics however it ends.

        Raises PeerError or FrameError, and NonFiniteError at all ranks if any rank's input was non-finite and
        ``nonfinite`` is "raise".
        """
        stats = self._stats
        try:
            yield
            self._finish()
            self._raise_first()
            for buffer in buffers:
                if buffer.residual is not None:
                    buffer.residual.drop_spike(buffer.codec)
        except BaseException as error:
            self._abort(error)
            raise
        finally:
            stats.bytes_sent += self._bytes_sent
            stats.bytes_received += sum(self._bytes_received)
            stats.encode_s += sum(buffer.encode_s for buffer in buffers) + self._finalize_s
            stats.decode_s += sum(self.decode_s) + sum(self._check_s)
            stats.check_s += self._finalize_s + sum(self._check_s)
            stats.wire_s = (stats.wire_s or 0.0) + _union_s(self._intervals)
            stats.nonfinite = bool(self._flags & NONFINITE)
            self._wire.deliveries += self._deliveries
        if stats.nonfinite and self._raises_nonfinite:
            raise self._nonfinite_error(buffers)

    def _nonfinite_error(self, buffers: Sequence[EncodeBuffer]) -> NonFiniteError:
        remedy = "it counted as zero everywhere; fix the input or pass nonfinite='zero'"
        for buffer in buffers:
            index = buffer.nonfinite_at
            if index >= 0:
                what = f"element {index}" + (f" of {buffer.key}" if buffer.key else "")
                return NonFiniteError(
                    f"{self._name}: {what} of rank {self.rank} is NaN or infinite; {remedy}", index
                )
        ranks = ", ".join(str(rank) for rank in sorted(set(self._nonfinite_ranks)))
        return NonFiniteError(f"{self._name}: rank {ranks} reports a NaN or infinite input; {remedy}")

    # ---------------------------------------------------------------------------------------- receiving

    def expect(self, source: int, phase: int, index: int, specs: Sequence[PacketSpec]) -> None:
        """Registers a message to receive; called for all sources and phases, in order, before `start`."""
        if index >= MAX_MESSAGES:
            raise ValueError(f"{self._name}: more than {MAX_MESSAGES} messages per phase; send less at once")
        messages = self._expected.setdefault(source, [])
        first = not messages or messages[-1].phase != phase
        announced = first or not specs[0].codec.fixed_size
        messages.append(Incoming(source, phase, index, specs, self._tag_at(phase, index, first), announced))

    def start(
        self, accept: Callable[[Incoming], None], targets: Sequence[int] | None, number: int = 0
    ) -> None:
        """Starts to receive.

        ``targets`` are the ranks that this one sends a message in phase 0. All others are sent an empty
        header, and one is expected from every rank that sends no message in phase 0. None: this collective
        uses no empty headers. They carry the 64 bits of ``number``, which receivers find in `numbers`.
        """
        self._under_way = True
        if targets is not None:
            for source in self.peers:
                messages = self._expected.setdefault(source, [])
                if not messages or messages[0].phase:
                    messages.insert(
                        0, Incoming(source, 0, 0, [_EMPTY], self._tag, announced=True, empty=True)
                    )
        for source, messages in self._expected.items():
            # Later phases may depend on our payloads, and an empty header alone needs no receive that a
            # payload could delay.
            if messages[0].phase == 0 and not messages[-1].empty:
                self._held_back[source] = []
            for message in messages:
                if message.announced:
                    # Separate memory: a receive that a faulty peer leaves open outlives the call.
                    message.header = torch.empty(HEADER_NBYTES, dtype=torch.uint8, device="cpu")
                    message.header_work = self._wire.receive(message.header, source, message.tag)
                message.buffer = self._wire.receiving.take(layout(message.specs)[1])
        others = [] if targets is None else [rank for rank in self.peers if rank not in targets]
        if others:
            empty = self.outgoing([_EMPTY])
            empty.packets[0].seed = number
            header = empty.finalize(self.rank, self._call_bits | self._flags)
            for target in others:
                self._announced.add((0, target))
                self._sends.append((self._wire.send(header, target, self._tag), target))
                self._bytes_sent += header.numel()
        self._receiving = len(self._expected)
        filled = [messages for messages in self._expected.values() if not messages[-1].empty]
        alone = len(filled) == 1 and len(filled[0]) == 1 and not self._wire.waiters.may_end
        for source, messages in self._expected.items():
            task = partial(self._receive_all, source, messages, accept)
            if messages[-1].empty:  # too short for a thread to pay off
                self._inline.append(task)
            elif alone:
                self._inline.insert(0, task)
            else:
                self._wire.waiters.submit(source, task)

    def wait_for(self, phase: int, index: int, count: int) -> None:
        """Waits until message ``index`` of ``phase`` came from ``count`` sources, refused or not."""
        self._run_inline()
        with self._condition:
            while self._arrived.get((phase, index), 0) < count and self._failure is None:
                self._look()
        if self._failure is not None:
            raise self._failure

    def _finish(self) -> None:
        """Waits until everything is received and sent."""
        self._run_inline()
        with self._condition:
            while self._accepting or (self._receiving and not self._left_behind):
                self._look()
        refused = []
        sends: dict[int, list[Any]] = {}
        for work, target in self._sends:
            if target in self._mismatched_peers or target in self._errors_reported_by_peers:
                refused.append(work)  # the peer may never receive it
            else:
                sends.setdefault(target, []).append(work)
        if self._failure is None:
            self._wait_for_sends(sends)
        if refused or self._failure is not None:
            self._keep([*refused, *self._sends, *self._wire.sending.abandon()])
        if self._failure is not None:
            raise self._failure
        self._under_way = False
        received = (each for messages in self._expected.values() for each in messages)
        receives = sum(each.announced + (each.work is not None) for each in received)
        self._stats.framing_bytes += (
            SEND_FRAMING_NBYTES * len(self._sends) + RECEIVE_FRAMING_NBYTES * receives
        )

    def _raise_first(self) -> None:
        for errors in (self._errors, self._errors_reported_by_peers):
            for source in sorted(errors):
                raise errors[source]

    def _look(self) -> None:
        """Waits for a change, or until the group is gone, which ends the call. The condition must be held."""
        waiters = self._wire.waiters
        self._condition.wait(LOOK_S if waiters.may_end else None)
        if waiters.is_gone() and not self._left_behind:
            self._left_behind = True
            self._failure = self._failure or self._wire.fail(self._name, _ENDED)
            self._condition.notify_all()

    def _wait_for_sends(self, sends: Mapping[int, Sequence[Any]]) -> None:
        def wait(target: int) -> None:
            try:
                for work in sends[target]:
                    self._wire.wait(work, self._deadline_s, f"{self._name}: message to rank {target}")
            except PeerError as error:
                self._failure = self._failure or error

        if not self._wire.waiters.may_end:
            for target in sends:
                wait(target)
        elif not self._wire.waiters.run({target: partial(wait, target) for target in sends}):
            self._failure = self._failure or self._wire.fail(self._name, _ENDED)

    def _abort(self, error: BaseException) -> None:
        """Accepts nothing more and marks the group as unusable, if anything is still in flight.

        gloo may receive and send until the timeout, so all its memory is kept. This object is not: the
        error's traceback refers to the group, which would then never be freed.
        """
        if not self._under_way:
            return
        broken = self._wire.fail(f"{self._name}: call {self._number}", error)
        with self._condition:
            self._failure = self._failure or broken
            self._condition.notify_all()
        received = [message for messages in self._expected.values() for message in messages]
        memory = [*self._wire.receiving.abandon(), *self._wire.sending.abandon()]
        self._keep([*received, *self._sends, *memory])

    def _run_inline(self) -> None:
        tasks, self._inline = self._inline, []
        for task in tasks:
            task()

    def _receive_all(self, source: int, messages: list[Incoming], accept: Callable[[Incoming], None]) -> None:
        failure = None
        try:
            self._receive(source, messages, accept)
        except Exception as error:  # from a lost peer: the call cannot continue
            failure = error
        with self._condition:
            self._failure = self._failure or failure
            self._receiving -= 1
            self._condition.notify_all()

    def _receive(self, source: int, messages: list[Incoming], accept: Callable[[Incoming], None]) -> None:
        start_s, num_bytes = 0.0, 0
        who = f"{self._name}: message from rank {source}"
        for k, message in enumerate(messages):
            head: Header | None = None
            if message.announced:
                self._wire.wait(message.header_work, self._deadline_s, who)
                self._bytes_received.append(HEADER_NBYTES)
                start_s, num_bytes = time.monotonic(), 0
                if message.work is None:
                    fixed = message.specs[0].codec.fixed_size
                    head, same = self._checked_header(message.header, message.specs[0], source)
                    if head is None and not (same and fixed):  # the size of what follows is unknown
                        self._mismatched_peers.add(source)
                        self._drain(message)
                        self._skip(messages[k:], accept, posted=k > 0)
                        return
                    if message.empty:
                        if head is not None:
                            self._note_flags(head)
                            self.numbers[source] = head.seed
                        self._post(messages[1:])
                        self._release(source)
                        continue
                    if head is not None and len(message.specs) == 1:
                        message.buffer = message.buffer[: HEADER_NBYTES + head.payload_nbytes]
                    if message.buffer.numel() > HEADER_NBYTES:
                        rest = message.buffer[HEADER_NBYTES:]
                        message.work = self._wire.receive(rest, source, message.tag + 1)
                if head is None:
                    message.buffer[:HEADER_NBYTES] = message.header
                if k == 0:
                    self._post(messages[1:])
                    self._release(source)
            if message.work is not None:
                self._wire.wait(message.work, self._deadline_s, f"{self._name}: payload from rank {source}")
            end_s = time.monotonic()
            self._check(message, head)
            arrived = message.buffer.numel() - (HEADER_NBYTES if message.announced else 0)
            self._bytes_received.append(arrived)
            num_bytes += arrived
            if message.phase == 0:  # an early peer holds its payload back until this rank has sent a header
                start_s = min(max(start_s, self._announced_s.get(source, 0.0)), end_s)
            last = k + 1 == len(messages) or messages[k + 1].announced
            if last and num_bytes:
                self._intervals.append((start_s, end_s))
            # In later phases only the first message is metered: the next may wait for a third rank.
            if num_bytes and (last if message.phase == 0 else message.announced):
                self._deliveries.append((source, num_bytes, end_s - start_s))
            with self._condition:
                if self._failure is not None:
                    return  # the results belong to the caller again
                self._accepting += 1
            try:
                accept(message)
            finally:
                with self._condition:
                    self._accepting -= 1
                    self._condition.notify_all()
            self._arrive(message)

    def _post(self, messages: Sequence[Incoming]) -> None:
        """Posts the receives of all messages of fixed size, after the first header has been checked."""
        for message in messages:
            if message.specs[0].codec.fixed_size:
                skip, tag = (HEADER_NBYTES, message.tag + 1) if message.announced else (0, message.tag)
                message.work = self._wire.receive(message.buffer[skip:], message.source, tag)

    def _checked_header(
        self, data: torch.Tensor, spec: PacketSpec, source: int
    ) -> tuple[Header | None, bool]:
        """Returns the header in ``data``, None if it was refused, and whether its sender still seems to send
        what is expected: also after a header that was only damaged.
        """
        who = f"{self._name}: message from rank {source}"
        try:
            header = parse_header(data.numpy())
        except FrameError as error:
            self._refuse(source, FrameError(f"{who}: {error}"))
            return None, True
        other = difference(self._call_bits, header.round)
        try:
            spec.check(header)
        except FrameError as error:
            other = other or str(error)
        if other:
            self._mismatched_peers.add(source)
            self._refuse(source, PeerError(f"{who}: {other}"))
            return None, False
        if header.sender != source:
            other = f"the packet says that it is from rank {header.sender}"
        elif not is_same_call(self._call_bits, header.round):
            other = (
                f"the packet is of another call than this one, number {self._number} of the group; "
                "do all ranks make the same calls?"
            )
        if other:
            self._refuse(source, PeerError(f"{who}: {other}"))
        return None if other else header, True

    def _drain(self, message: Incoming) -> None:
        """Receives and drops the payload of a refused message, so that its sender is not blocked, if the size
        is plausible. A peer in another call notices that by itself, and its message may be longer than the
        header says.
        """
        work, announced = None, 0
        with contextlib.suppress(FrameError):
            header = parse_header(message.header)
            if not difference(self._call_bits, header.round):
                announced = header.payload_nbytes
        if len(message.specs) == 1 and announced > 0 and drains(announced, message.specs[0].numel):
            buffer = torch.empty(announced, dtype=torch.uint8, device="cpu")
            work = self._wire.receive(buffer, message.source, message.tag + 1)
        self._release(message.source)
        if work is not None:
            self._wire.wait(work, self._deadline_s, f"{self._name}: payload from rank {message.source}")
            self._bytes_received.append(announced)

    def _check(self, message: Incoming, head: Header | None) -> None:
        """Checks the packets of a received message; ``head`` is the first header if that was checked."""
        start_s = time.perf_counter()
        for k, (spec, (offset, _)) in enumerate(zip(message.specs, layout(message.specs)[0], strict=True)):
            packet: Packet | None = None
            start = offset + HEADER_NBYTES
            header = head if k == 0 else None
            if header is None:
                header, _ = self._checked_header(message.buffer[offset:start], spec, message.source)
            if header is not None:
                payload = message.buffer[start : start + header.payload_nbytes]
                try:
                    packet = Packet.of_header(header, payload, spec.codec, (spec.numel,))
                    self._note_flags(header)
                except FrameError as error:
                    who = f"{self._name}: message from rank {message.source}"
                    self._refuse(message.source, FrameError(f"{who}: {error}"))
            message.packets.append(packet)
        self._check_s.append(time.perf_counter() - start_s)

    def _note_flags(self, header: Header) -> None:
        if header.round & FLAGS:
            with self._condition:
                self._flags |= header.round & FLAGS
                if header.round & NONFINITE:
                    self._nonfinite_ranks.append(header.sender)
            if header.round & REFUSED:
                what = f"{self._name}: rank {header.sender} had to refuse what a peer sent it"
                self._errors_reported_by_peers.setdefault(header.sender, PeerError(what))

    def _refuse(self, source: int, error: Exception) -> None:
        with self._condition:
            self._errors.setdefault(source, error)
            self._flags |= REFUSED

    def _skip(
        self, messages: Sequence[Incoming], accept: Callable[[Incoming], None], *, posted: bool
    ) -> None:
        if posted:
            self._keep(self._wire.receiving.abandon())
        works = [work for message in messages for work in (message.header_work, message.work)]
        self._keep([work for work in works if work is not None])
        for message in messages:
            if not message.empty:
                message.packets = [None] * len(message.specs)
                accept(message)
                self._arrive(message)

    def _keep(self, what: Sequence[Any]) -> None:
        if what:
            with self._condition:
                self._wire.keep(self._number, what)

    def _arrive(self, message: Incoming) -> None:
        with self._condition:
            at = (message.phase, message.index)
            self._arrived[at] = self._arrived.get(at, 0) + 1
            self._condition.notify_all()

    # ------------------------------------------------------------------------------------------ sending

    def outgoing(self, specs: Sequence[PacketSpec]) -> Outgoing:
        """Returns a message to encode into."""
        return Outgoing(specs, self._wire.sending)

    def scratch(self, specs: Sequence[PacketSpec]) -> list[Packet]:
        """Returns packets that are not sent, valid until the next call of this method."""
        self._wire.scratch.reset()
        return Outgoing(specs, self._wire.scratch).packets

    def flag_nonfinite(self, buffer: EncodeBuffer) -> None:
        """Sets `NONFINITE` in all headers sent from now on, if an element of ``buffer`` was not finite."""
        if buffer.nonfinite_at >= 0:
            with self._condition:
                self._flags |= NONFINITE

    def send(self, message: Outgoing, targets: Sequence[int], phase: int, index: int) -> None:
        """Sends ``message``, with the flags set so far, to ``targets`` without waiting."""
        start_s = time.perf_counter()
        buffer = message.finalize(self.rank, self._call_bits | self._flags)
        self._finalize_s += time.perf_counter() - start_s
        varies = not message.specs[0].codec.fixed_size
        for target in targets:
            first = (phase, target) not in self._announced
            tag = self._tag_at(phase, index, first)
            if varies or first:
                self._announced.add((phase, target))
                if phase == 0:
                    self._announced_s[target] = time.monotonic()
                self._sends.append((self._wire.send(buffer[:HEADER_NBYTES], target, tag), target))
                if buffer.numel() > HEADER_NBYTES:
                    self._send_or_hold(buffer[HEADER_NBYTES:], target, tag + 1)
            else:
                self._send_or_hold(buffer, target, tag)
            self._bytes_sent += buffer.numel()

    def _send_or_hold(self, buffer: torch.Tensor, target: int, tag: int) -> None:
        """Sends ``buffer`` at once, or after the receives from ``target`` have been posted.

        Two ranks share one connection. Behind a payload gloo's notice of a posted receive would be late, and
        the peer could send only after that payload: half duplex.
        """
        with self._condition:
            waiting = self._held_back.get(target)
            if waiting is not None:
                waiting.append((buffer, tag))
                return
        self._sends.append((self._wire.send(buffer, target, tag), target))

    def _release(self, target: int) -> None:
        """Sends the payloads that `_send_or_hold` held back."""
        with self._condition:  # so that later messages cannot overtake them
            for buffer, tag in self._held_back.pop(target, ()):
                self._sends.append((self._wire.send(buffer, target, tag), target))

    def _tag_at(self, phase: int, index: int, first: bool) -> int:
        return self._tag + phase * _TAGS_PER_PHASE + (0 if first else 2 * index)


def _union_s(intervals: Sequence[tuple[float, float]]) -> float:
    """Returns the length of the union of intervals (start, end)."""
    total, reached = 0.0, -math.inf
    for start, end in sorted(intervals):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total
