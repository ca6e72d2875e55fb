"""Messages of one call of a collective, point to point over a gloo group.

A collective sends in one or two phases, each a sequence of messages from every source. The first message of a
phase is announced: its first header is sent alone, and the rest is received only when that header has been
checked, with the sizes that this rank expects. So a mismatched peer is noticed before it can send too much
(gloo aborts the receiver of an over-long message). All later receives are then posted at once, with room for
the largest size that a message can have. A payload to a peer that also sends waits until that has happened;
headers never wait.

Time on the wire is measured from an announcement on, or from this rank's own announcement if that is later:
time that a sender spends computing first is not counted.

Announcing costs a round trip. So a small message that repeats an earlier one, and is the only one of its
phase, is sent whole (`wire.Doorway`). It cannot be timed, so every 16th is still announced, and all are in a
call that a policy learns from, or that has windows, as those of training methods that tune themselves do.

The reductions of a distant group are eager instead: all receives are posted at the start, and a payload
follows its header at once. Its tag depends on the sizes of the call, so a mismatched one finds no receive.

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
import zlib
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any

import torch

from dance.codecs import HEADER_NBYTES, Uncompressed, _native
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.gloo.wire import (
    CHANNELS,
    FLAGS,
    MARK_NBYTES,
    NONFINITE,
    RECEIVE_FRAMING_NBYTES,
    REFUSED,
    SEND_FRAMING_NBYTES,
    WHOLE_NBYTES,
    Doorway,
    Fields,
    Incoming,
    Layout,
    Outgoing,
    PacketSpec,
    Wire,
    bits_of,
    difference,
    is_same_call,
    layout_of,
)
from dance.distributed.lifetime import LOOK_S
from dance.distributed.request import CallId
from dance.distributed.timeouts import drains
from dance.distributed.work import CallStats
from dance.errors import FrameError, NonFiniteError, PeerError

_FIRST_TAG = (1 << 30) + (1 << 21)  # clear of ProcessGroupExchange and of the small tags of other users
_TAGS_PER_CALL = 1 << 11
_TAGS_PER_PHASE = 1 << 10
_CALLS = 1 << 18
_FIRST_EAGER_TAG = _FIRST_TAG + _CALLS * _TAGS_PER_CALL
_EAGER_CALLS = 1 << 17
MAX_MESSAGES = _TAGS_PER_PHASE // 2  # per phase and source
_EMPTY = layout_of(PacketSpec(Uncompressed(), 0))
_METERED = 16  # one of so many repetitions of a message is announced
_ENDED = RuntimeError("the process group has ended")


class WireCall:
    """Messages of one call, in both directions, and its statistics.

    The collective encodes and sends on the calling thread. A thread for each source receives, so that a slow
    peer delays no other; it calls ``accept(message)`` as soon as a message has arrived and was checked, with
    the packets in order and None for a refused one.
    """

    def __init__(
        self,
        wire: Wire,
        call: CallId,
        stats: CallStats,
        nonfinite: str,
        *,
        meters: bool = True,
        eager: bool = False,
    ) -> None:
        self._wire = wire
        self._meters = meters or eager
        self._is_eager = eager
        self._stats = stats
        self._call = call
        self._raises_nonfinite = nonfinite == "raise"
        self._name = call.collective
        self.rank, self.world = wire.rank, wire.world
        self.peers = wire.peers
        if wire.broken is not None:
            raise PeerError(wire.broken)
        self._number = call.number
        self._call_bits = bits_of(call)
        self._tag = _FIRST_TAG + self._number % _CALLS * _TAGS_PER_CALL
        self._payload_shift = 0  # added to the tags of all but announcing headers
        if eager:
            self._payload_shift = _eager_tag(call) - self._tag
        self._flags = 0  # NONFINITE, REFUSED: of this rank and of all headers that it has received
        self._nonfinite_ranks: list[int] = []  # ranks whose packets have that flag
        self._errors: dict[int, Exception] = {}  # by source; the first of each
        self._errors_reported_by_peers: dict[int, Exception] = {}  # by peer, which refused a packet
        self._mismatched_peers: set[int] = set()  # sources that appear to be in a different call
        self._failure: Exception | None = None  # the group is unusable
        self._left_behind = False  # threads that wait in gloo for a group that is gone
        self._under_way = False  # from `start` until everything is received and sent
        self._lock = threading.RLock()
        self._changed: threading.Condition | None = None  # only if threads receive
        self._receiving = 0
        self._accept: Callable[[Incoming], None] = _ignore
        self._accepting = 0  # threads that are inside `accept`
        self._inline: list[list[Incoming]] = []  # the messages of sources that this thread receives from
        self._intervals: list[tuple[float, float]] = []  # when payloads were on the wire, in seconds
        self._deliveries: list[tuple[int, int, float]] = []  # for the meters: source, bytes, seconds
        self._announced_s: dict[int, float] = {}  # by target: when this rank announced its own payload
        self._bytes_sent = 0
        self.numbers: dict[int, int] = {}  # by source: the number in its empty header
        self.number_waits_s: dict[int, float] = {}  # by source: how long this rank waited for that header
        self._finalize_s = 0.0  # time for checksums and headers of sent packets
        # Several threads append to these.
        self._bytes_received: list[int] = []
        self.decode_s: list[float] = []
        self._check_s: list[float] = []  # checks of received packets
        self._begin_window()

    def _begin_window(self) -> None:
        self._wire.receiving.reset()
        self._wire.sending.reset()
        self._begun_s = time.monotonic()
        self._deadline_s = self._begun_s + self._wire.timeout_s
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

    def run(self, body: Callable[[], object], buffers: Sequence[EncodeBuffer]) -> None:
        """Calls ``body``, the whole collective, which encodes ``buffers``. Waits for messages still in flight
        at its end, and fills in the statistics however it ends.

        Raises PeerError or FrameError, and NonFiniteError at all ranks if any rank's input was non-finite and
        ``nonfinite`` is "raise".
        """
        stats = self._stats
        try:
            body()
            self._finish()
            if self._flags & REFUSED:
                self._raise_first()
            for buffer in buffers:
                if buffer.residual is not None:
                    buffer.residual.drop_spike(buffer.codec)
        except BaseException as error:
            self._abort(error)
            raise
        finally:
            check_s = sum(self._check_s)
            stats.bytes_sent += self._bytes_sent
            stats.bytes_received += sum(self._bytes_received)
            stats.encode_s += sum([buffer.encode_s for buffer in buffers], self._finalize_s)
            stats.decode_s += sum(self.decode_s, check_s)
            stats.check_s += self._finalize_s + check_s
            stats.wire_s = (stats.wire_s or 0.0) + _union_s(self._intervals)
            self._accept = _ignore  # it refers to the collective, which refers to this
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

    def expect(self, source: int, phase: int, index: int, layout: Layout) -> None:
        """Registers a message to receive; called for all sources and phases, in order, before `start`."""
        if index >= MAX_MESSAGES:
            raise ValueError(f"{self._name}: more than {MAX_MESSAGES} messages per phase; send less at once")
        messages = self._expected.setdefault(source, [])
        first = not messages or messages[-1].phase != phase
        inbox, tag = self._wire.receiving.take(layout), self._tag_at(phase, index, first)
        messages.append(Incoming(source, phase, index, inbox, tag, first))

    def start(
        self, accept: Callable[[Incoming], None], targets: Container[int] | None, number: int = 0
    ) -> None:
        """Starts to receive.

        ``targets`` are the ranks that this one sends a message in phase 0. All others are sent an empty
        header, and one is expected from every rank that sends no message in phase 0. None: this collective
        uses no empty headers. They carry the 64 bits of ``number``, which receivers find in `numbers`.
        """
        wire, expected = self._wire, self._expected
        self._under_way, self._accept = True, accept
        others = []
        for peer in () if targets is None else self.peers:
            messages = expected.setdefault(peer, [])
            if not messages or messages[0].phase:
                messages.insert(0, Incoming(peer, 0, 0, wire.receiving.take(_EMPTY), self._tag, True, True))
            if targets is not None and peer not in targets:
                others.append(peer)
        filled = []
        for source, messages in expected.items():
            if messages[-1].empty:  # too short for a thread to pay off
                self._inline.append(messages)
            else:
                filled.append(messages)
                # Later phases may depend on our payloads, and an empty header alone needs no receive that a
                # payload could delay.
                if messages[0].phase == 0 and not self._is_eager:
                    self._held_back[source] = []
            doorway = messages[0].doorway = wire.doorways[source]
            messages[0].header_work = wire.post("recv", doorway.buffer, source, self._tag)
            for message in messages[1:]:
                if message.announced:
                    message.header_work = wire.post("recv", message.inbox.header, source, message.tag)
            if self._is_eager:
                self._post([message for message in messages if not message.empty])
        if others:
            empty = self.outgoing(_EMPTY)
            empty.packets[0].seed = number
            header = empty.finalize(self.rank, self._call_bits | self._flags)
            for target in others:
                self._announced.add((0, target))
                self._send(header, target, self._tag)
                self._bytes_sent += HEADER_NBYTES
        self._receiving = len(expected)
        needs_thread = wire.waiters.may_end or self._is_eager  # to time a payload that does not wait
        if len(filled) == 1 and len(filled[0]) == 1 and not needs_thread:
            self._inline.insert(0, filled[0])
        elif filled:
            self._changed = self._changed or threading.Condition(self._lock)
            for messages in filled:
                wire.waiters.submit(messages[0].source, partial(self._receive_all, messages))

    def has_arrived(self, phase: int, index: int, count: int) -> bool:
        """Returns whether message ``index`` of ``phase`` came from ``count`` sources, refused or not."""
        return self._arrived.get((phase, index), 0) >= count

    def wait_for(self, phase: int, index: int, count: int) -> None:
        """Waits until the message `has_arrived`."""
        self._run_inline()
        with self._lock:
            while not self.has_arrived(phase, index, count) and self._failure is None:
                self._look()
        if self._failure is not None:
            raise self._failure

    def _finish(self) -> None:
        """Waits until everything is received and sent."""
        self._run_inline()
        with self._lock:
            while self._accepting or (self._receiving and not self._left_behind):
                self._look()
        # A peer that is in another call, or has refused a packet, may never receive what it was sent.
        deaf = self._mismatched_peers | self._errors_reported_by_peers.keys()
        sends = [each for each in self._sends if each[1] not in deaf] if deaf else self._sends
        if self._failure is None:
            self._wait_for_sends(sends)
        if len(sends) < len(self._sends) or self._failure is not None:
            self._keep([*self._sends, *self._wire.sending.abandon()])
        if self._failure is not None:
            raise self._failure
        self._under_way = False
        receives = [
            each.announced + (each.work is not None) for some in self._expected.values() for each in some
        ]
        self._stats.framing_bytes += SEND_FRAMING_NBYTES * len(self._sends) + RECEIVE_FRAMING_NBYTES * sum(
            receives
        )

    def _raise_first(self) -> None:
        for errors in (self._errors, self._errors_reported_by_peers):
            for source in sorted(errors):
                raise errors[source]

    def _look(self) -> None:
        """Waits for a change, or until the group is gone, which ends the call. The lock must be held."""
        waiters = self._wire.waiters
        assert self._changed is not None
        self._changed.wait(LOOK_S if waiters.may_end else None)
        if waiters.is_gone() and not self._left_behind:
            self._left_behind = True
            self._failure = self._failure or self._wire.fail(self._name, _ENDED)
            self._notify()

    def _notify(self) -> None:
        if self._changed is not None:
            self._changed.notify_all()

    def _wait_for_sends(self, sends: Sequence[tuple[Any, int]]) -> None:
        if not self._wire.waiters.may_end:
            self._wait_for_each(sends)
            return
        tasks = {
            peer: partial(self._wait_for_each, [each for each in sends if each[1] == peer])
            for peer in {target for _, target in sends}
        }
        if not self._wire.waiters.run(tasks):
            self._failure = self._failure or self._wire.fail(self._name, _ENDED)

    def _wait_for_each(self, sends: Sequence[tuple[Any, int]]) -> None:
        failed: set[int] = set()
        for work, target in sends:
            if target in failed:
                continue
            try:
                self._wire.wait(work, self._deadline_s, self._name, "message to", target)
            except PeerError as error:
                failed.add(target)
                self._failure = self._failure or error

    def _abort(self, error: BaseException) -> None:
        """Accepts nothing more and marks the group as unusable, if anything is still in flight.

        gloo may receive and send until the timeout, so all its memory is kept. This object is not: the
        error's traceback refers to the group, which would then never be freed.
        """
        if not self._under_way:
            return
        broken = self._wire.fail(f"{self._name}: call {self._number}", error)
        with self._lock:
            self._failure = self._failure or broken
            self._notify()
        received = [message for messages in self._expected.values() for message in messages]
        memory = [*self._wire.receiving.abandon(), *self._wire.sending.abandon()]
        self._keep([*received, *self._sends, *memory])

    def _run_inline(self) -> None:
        while self._inline:
            self._receive_all(self._inline.pop(0))

    def _receive_all(self, messages: list[Incoming]) -> None:
        failure = None
        try:
            self._receive(messages[0].source, messages)
        except Exception as error:  # from a lost peer: the call cannot continue
            failure = error
        with self._lock:
            self._failure = self._failure or failure
            self._receiving -= 1
            self._notify()

    def _receive(self, source: int, messages: list[Incoming]) -> None:
        wire, start_s, num_bytes = self._wire, 0.0, 0
        for k, message in enumerate(messages):
            head = None
            if message.announced:
                waiting_since_s = time.monotonic()
                wire.wait(message.header_work, self._deadline_s, self._name, "message from", source)
                self._bytes_received.append(HEADER_NBYTES)
                start_s, num_bytes = time.monotonic(), 0
                if message.doorway is None:
                    message.inbox.bytes[:HEADER_NBYTES] = message.inbox.header_bytes
                elif (opened := self._open(message, message.doorway)) is None:
                    self._skip(messages)
                    return
                else:
                    head, arrived = opened
                    if not self._is_eager:
                        self._post(messages[1:])
                        self._release(source)
                if message.empty:
                    if head is not None:
                        self._note_flags(head)
                        self.numbers[source] = head["seed"]
                        self.number_waits_s[source] = start_s - waiting_since_s
                    continue
            if message.work is not None:
                wire.wait(message.work, self._deadline_s, self._name, "payload from", source)
                if k:
                    arrived = message.inbox.filled_nbytes() - HEADER_NBYTES * message.announced
                end_s, num_bytes = time.monotonic(), num_bytes + arrived
                if message.phase == 0 and not self._is_eager:  # the peer waited for this rank's header
                    start_s = min(max(start_s, self._announced_s.get(source, 0.0)), end_s)
                last = k + 1 == len(messages) or messages[k + 1].announced
                if last:
                    self._intervals.append((start_s, end_s))
                    message.inbox.wire_s = end_s - start_s
                # In later phases only the first message is metered: the next may wait for a third rank.
                if last if message.phase == 0 else message.announced:
                    self._deliveries.append((source, num_bytes, end_s - start_s))
            self._bytes_received.append(arrived)
            self._check(message, head)
            with self._lock:
                if self._failure is not None:
                    return  # the results belong to the caller again
                self._accepting += 1
            self._hand_over(message)

    def _open(self, message: Incoming, doorway: Doorway) -> tuple[Fields | None, int] | None:
        """Checks the header of a source's first ``message``, and posts the receive of the rest if any.

        Returns the header, None for a refused one, and the size of the rest. None if that size is unknown.
        """
        inbox, source, layout = message.inbox, message.source, message.inbox.layout
        raw, whole_nbytes = doorway.read()
        head, same = self._checked_header(raw, layout.specs[0], source)
        if whole_nbytes not in (None, layout.nbytes):
            self._refuse(
                source, PeerError, f"expected {layout.nbytes} bytes, got {whole_nbytes}; pass equal sizes"
            )
            head, same = None, False
        if head is None and not (same and layout.is_fixed):
            self._mismatched_peers.add(source)
            if self._is_eager:  # its payloads may still arrive
                self._keep(self._wire.receiving.abandon())
            else:
                self._drain(message, raw if whole_nbytes is None else None)
            return None
        num_bytes = layout.nbytes - HEADER_NBYTES
        if whole_nbytes is not None:
            now_s = time.monotonic()  # it is taken to have been as long on the wire as when last measured
            self._intervals.append((max(now_s - inbox.wire_s, self._begun_s), now_s))
            message.inbox = doorway.inbox(layout)
            return head, num_bytes
        rest = inbox.rest
        if head is None:
            inbox.bytes[:HEADER_NBYTES] = raw
        elif not layout.is_fixed:
            rest = rest[: (num_bytes := head["payload_nbytes"])]
        if num_bytes and not self._is_eager:
            message.work = self._wire.post("recv", rest, source, message.tag + 1)
        return head, num_bytes

    def _hand_over(self, message: Incoming) -> None:
        """Passes ``message`` to the collective; the caller has counted this thread as accepting."""
        at, is_taken = (message.phase, message.index), False
        try:
            self._accept(message)
            is_taken = True
        finally:
            with self._lock:
                self._accepting -= 1
                self._arrived[at] = self._arrived.get(at, 0) + is_taken
                self._notify()

    def _post(self, messages: Sequence[Incoming]) -> None:
        """Posts the receives of all later messages; gloo accepts a shorter one than it has room for."""
        for message in messages:
            inbox = message.inbox
            buffer, tag = (inbox.rest, message.tag + 1) if message.announced else (inbox.buffer, message.tag)
            message.work = self._wire.post("recv", buffer, message.source, tag + self._payload_shift)

    def _checked_header(self, raw: bytes, spec: PacketSpec, source: int) -> tuple[Fields | None, bool]:
        """Returns the header ``raw``, None if it was refused, and whether its sender still seems to send what
        is expected: also after a header that was only damaged.
        """
        try:
            fields: Fields = {**_native.header_parse(raw), "raw": raw}
            is_ours = fields["round"] & ~FLAGS == self._call_bits and fields["sender"] == source
            if is_ours and spec.codec.fixed_size and spec.describes(fields):
                return fields, True
            header = parse_header(raw)
        except FrameError as error:
            self._refuse(source, FrameError, error)
            return None, True
        other = difference(self._call_bits, header.round)
        try:
            spec.check(header)
        except FrameError as error:
            other = f"{other} ({error})" if other else str(error)
        if other:
            self._mismatched_peers.add(source)
            self._refuse(source, PeerError, other)
            return None, False
        if header.sender != source:
            other = f"the packet says that it is from rank {header.sender}"
        elif not is_same_call(self._call_bits, header.round):
            other = (
                f"the packet is of another call than this one, number {self._number} of the group; "
                "do all ranks make the same calls?"
            )
        if other:
            self._refuse(source, PeerError, other)
        return None if other else fields, True

    def _drain(self, message: Incoming, raw: bytes | None) -> None:
        """Receives and drops the payload of a refused message, so that its sender is not blocked, if the size
        is plausible. A peer in another call notices that by itself, and its message may be longer than the
        header says. ``raw`` is that header; None if the payload came with it.
        """
        work, announced, specs = None, 0, message.inbox.layout.specs
        with contextlib.suppress(FrameError):
            header = None if raw is None else parse_header(raw)
            if header is not None and not difference(self._call_bits, header.round):
                announced = header.payload_nbytes
        if len(specs) == 1 and announced > 0 and drains(announced, specs[0].numel):
            buffer = torch.empty(announced, dtype=torch.uint8, device="cpu")
            work = self._wire.post("recv", buffer, message.source, message.tag + 1)
        self._release(message.source)
        if work is not None:
            self._wire.wait(work, self._deadline_s, self._name, "payload from", message.source)
            self._bytes_received.append(announced)

    def _check(self, message: Incoming, head: Fields | None) -> None:
        """Checks the packets of a received message; ``head`` is the first header if that was checked."""
        start_s, inbox = time.perf_counter(), message.inbox
        packets: list[Packet | None] = []
        for k, (offset, _) in enumerate(inbox.layout.places):
            packet = None
            if k or head is None:
                raw = bytes(inbox.bytes[offset : offset + HEADER_NBYTES])
                head, _ = self._checked_header(raw, inbox.layout.specs[k], message.source)
            if head is not None:
                try:
                    packet = inbox.packet(k, head)
                    self._note_flags(head)
                except FrameError as error:
                    self._refuse(message.source, FrameError, error)
            packets.append(packet)
        message.packets = packets
        self._check_s.append(time.perf_counter() - start_s)

    def _note_flags(self, header: Fields) -> None:
        if flags := header["round"] & FLAGS:
            sender = header["sender"]
            with self._lock:
                self._flags |= flags
                if flags & NONFINITE:
                    self._nonfinite_ranks.append(sender)
            if flags & REFUSED:
                what = f"{self._name}: rank {sender} had to refuse what a peer sent it"
                self._errors_reported_by_peers.setdefault(sender, PeerError(what))

    def _refuse(self, source: int, kind: type[Exception], why: object) -> None:
        with self._lock:
            self._errors.setdefault(source, kind(f"{self._name}: message from rank {source}: {why}"))
            self._flags |= REFUSED

    def _skip(self, messages: Sequence[Incoming]) -> None:
        works = [work for message in messages for work in (message.header_work, message.work)]
        self._keep([work for work in works if work is not None])
        for message in messages:
            if not message.empty:
                message.packets = [None] * len(message.inbox.packets)
                with self._lock:
                    self._accepting += 1
                self._hand_over(message)

    def _keep(self, what: Sequence[Any]) -> None:
        if what:
            with self._lock:
                self._wire.keep(self._number, what)

    # ------------------------------------------------------------------------------------------ sending

    def outgoing(self, layout: Layout) -> Outgoing:
        """Returns a message to encode into."""
        return self._wire.sending.take(layout)

    def scratch(self, layout: Layout) -> list[Packet]:
        """Returns packets that are not sent, valid until the next call of this method."""
        self._wire.scratch.reset()
        return self._wire.scratch.take(layout).packets

    def flag_nonfinite(self, buffer: EncodeBuffer) -> None:
        """Sets `NONFINITE` in all headers sent from now on, if an element of ``buffer`` was not finite."""
        if buffer.nonfinite_at >= 0:
            with self._lock:
                self._flags |= NONFINITE

    def send(
        self, message: Outgoing, targets: Sequence[int], phase: int, index: int, *, is_only: bool = False
    ) -> None:
        """Sends ``message``, with the flags set so far, to ``targets`` without waiting.

        ``is_only``: they are sent no other message in the first phase.
        """
        start_s = time.perf_counter()
        buffer = message.finalize(self.rank, self._call_bits | self._flags)
        self._finalize_s += time.perf_counter() - start_s
        message.uses += 1
        is_small = (num_bytes := buffer.numel()) <= WHOLE_NBYTES and is_only and buffer is message.buffer
        if is_small and not self._meters and message.uses % _METERED != 1:
            for target in targets:
                self._send(message.whole(), target, self._tag)
            self._bytes_sent += num_bytes * len(targets)
            self._stats.framing_bytes += MARK_NBYTES * len(targets)
            return
        for target in targets:
            first = (phase, target) not in self._announced
            tag = self._tag_at(phase, index, first)
            if first:
                self._announced.add((phase, target))
                if phase == 0:
                    self._announced_s[target] = time.monotonic()
                header, rest = message.split(buffer)
                self._send(header, target, tag)
                is_posted = phase or self._is_eager  # the receive, even of an empty rest
                if is_posted or num_bytes > HEADER_NBYTES:
                    self._send_or_hold(rest, target, tag + 1 + self._payload_shift)
            else:
                self._send_or_hold(buffer, target, tag + self._payload_shift)
            self._bytes_sent += num_bytes

    def _send(self, buffer: torch.Tensor, target: int, tag: int) -> None:
        self._sends.append((self._wire.post("send", buffer, target, tag), target))

    def _send_or_hold(self, buffer: torch.Tensor, target: int, tag: int) -> None:
        """Sends ``buffer`` at once, or after the receives from ``target`` have been posted.

        Two ranks share one connection. Behind a payload gloo's notice of a posted receive would be late, and
        the peer could send only after that payload: half duplex.
        """
        with self._lock:
            waiting = self._held_back.get(target)
            if waiting is not None:
                waiting.append((buffer, tag))
                return
        self._send(buffer, target, tag)

    def _release(self, target: int) -> None:
        """Sends the payloads that `_send_or_hold` held back."""
        with self._lock:  # so that later messages cannot overtake them
            for buffer, tag in self._held_back.pop(target, ()):
                self._send(buffer, target, tag)

    def _tag_at(self, phase: int, index: int, first: bool) -> int:
        return self._tag + phase * _TAGS_PER_PHASE + (0 if first else 2 * index)


def _eager_tag(call: CallId) -> int:
    """Returns the first tag of an eager call's payloads. No two channels share one."""
    digest = zlib.crc32(repr((call.number, bits_of(call))).encode())
    return _FIRST_EAGER_TAG + (digest * CHANNELS + call.number % CHANNELS) % _EAGER_CALLS * _TAGS_PER_CALL


def _ignore(message: Incoming) -> None:
    pass


def _union_s(intervals: Sequence[tuple[float, float]]) -> float:
    """Returns the length of the union of intervals (start, end)."""
    total, reached = 0.0, -math.inf
    for start, end in sorted(intervals):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total
