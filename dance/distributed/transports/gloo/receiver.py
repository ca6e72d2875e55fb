"""`Receiver`: receives and times the messages of one call. The module `call` describes the protocol.

If the group may be destroyed while the process lives on, the receiving threads are *interruptible*, and the
calling thread polls for that. gloo may still write into the buffers of a failed call, so they are taken out
of the arena and passed to ``keep_forever``.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs.base import HEADER_NBYTES
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.groups.lifetime import POLL_S
from dance.distributed.groups.timeouts import should_drain
from dance.distributed.transports.gloo.checker import Checker
from dance.distributed.transports.gloo.identity import CallIdentity, describe_difference, find_header_tag
from dance.distributed.transports.gloo.messages import (
    EMPTY_LAYOUT,
    HeaderFields,
    Inbox,
    Layout,
    OpeningBuffer,
)
from dance.distributed.transports.gloo.sender import Sender, is_link_slow
from dance.distributed.transports.gloo.wire import RECEIVE_FRAMING_NBYTES, Wire
from dance.errors import FrameError, PeerError

_MAX_INLINE_MESSAGES = 1  # from a single source; for so few, switching threads costs more than it overlaps
_TIME_EVERY = 13  # calls; a prime, so that each call of a training step gets its turn


@dataclass(slots=True)
class Incoming:
    """Message number ``index`` that ``source`` sends in a phase, received into ``inbox``.

    Attributes:
        is_announced: Its first header is sent alone, before the rest.
        is_empty: There is no rest; the header only says which call its sender is in.
        opening: Receives the header of a source's first message, or all of it if it is sent whole.
        header: That header, once it has been accepted.
        nbytes: The bytes that arrive, without an announcing header.
        packets: Those that have arrived, in order, with None for a refused one.
    """

    source: int
    phase: int
    index: int
    inbox: Inbox
    is_announced: bool
    is_empty: bool = False
    opening: OpeningBuffer | None = None
    header: HeaderFields | None = None
    header_work: dist.Work | None = None
    payload_work: dist.Work | None = None
    nbytes: int = 0
    packets: Sequence[Packet | None] = ()


class Receiver:
    """The receives of one call. Each source has a thread, so that a slow peer delays no other.

    Attributes:
        numbers: By source, the 64-bit value that its empty header has carried in the field "seed".
        number_waits_s: By source, how long this rank waited for that header.
    """

    def __init__(self, wire: Wire, identity: CallIdentity, checker: Checker, sender: Sender) -> None:
        self._wire = wire
        self._identity = identity
        self._checker = checker
        self._sender = sender
        self._accept: Callable[[Incoming], None] = _ignore
        self._lock = threading.RLock()
        self._changed: threading.Condition | None = None  # only if threads receive
        self._failure: Exception | None = None  # the group is unusable
        self._is_timed = True  # whether the link meters get the times of this call
        self._has_stuck_threads = False  # they wait in gloo for a group that is gone
        self._num_receiving = 0  # sources that have not finished
        self._num_accepting = 0  # threads that are inside `accept`
        self._inline_sources: list[int] = []  # which the collective's own thread receives from
        self._wire_intervals_s: list[tuple[float, float]] = []
        self._sizes: list[int] = []  # of everything received
        self.numbers: dict[int, int] = {}
        self.number_waits_s: dict[int, float] = {}
        self.begin_window()

    def begin_window(self) -> None:
        self._wire.recv_arena.reset()
        self._begun_s = time.monotonic()
        self._expected: dict[int, list[Incoming]] = {}  # by source
        self._num_arrived: dict[tuple[int, int], int] = {}  # by phase and index

    def expect(self, source: int, phase: int, index: int, layout: Layout) -> None:
        """Registers a message to receive; called for all sources and phases, in order."""
        messages = self._expected.setdefault(source, [])
        begins_phase = not messages or messages[-1].phase != phase
        messages.append(Incoming(source, phase, index, self._wire.recv_arena.take(layout), begins_phase))

    def post_headers(self, *, expects_empty: bool, has_openings: bool) -> None:
        """Posts the receives of all announcements; with ``expects_empty`` every peer sends one in phase 0.

        ``has_openings``: what each source sends first is already in its `OpeningBuffer`.
        """
        wire = self._wire
        if expects_empty:
            for peer in wire.peers:
                messages = self._expected.setdefault(peer, [])
                if not messages or messages[0].phase > 0:
                    inbox = wire.recv_arena.take(EMPTY_LAYOUT)
                    messages.insert(0, Incoming(peer, 0, 0, inbox, is_announced=True, is_empty=True))
        for source, messages in self._expected.items():
            messages[0].opening = wire.openings[source]
            for message in messages[1:] if has_openings else messages:
                if message.is_announced:
                    buffer = message.inbox.header if message.opening is None else message.opening.buffer
                    tag = find_header_tag(self._identity.number, message.phase)
                    message.header_work = wire.post("recv", buffer, source, tag)
            if self._identity.is_eager:
                self._post_payloads(messages)
            elif not messages[-1].is_empty:
                # Payloads to this peer wait for `release`, until the receives from it are posted. Otherwise
                # gloo's notice of those receives would queue behind them, and stall the peer.
                self._sender.hold_back(source)

    def start(self, accept: Callable[[Incoming], None]) -> None:
        """From now on calls ``accept`` with each message as soon as it has arrived and was checked."""
        self._accept = accept
        self._num_receiving = len(self._expected)
        data_sources = []
        for source, messages in self._expected.items():
            if messages[-1].is_empty:
                self._inline_sources.append(source)
            else:
                data_sources.append(source)
        if len(data_sources) == 1 and not self._needs_thread(data_sources[0]):
            self._inline_sources.insert(0, data_sources[0])
        elif data_sources:
            self._changed = self._changed or threading.Condition(self._lock)
            for source in data_sources:
                self._wire.waiters.submit(source, partial(self._receive_from, source))

    def _needs_thread(self, source: int) -> bool:
        """Returns whether the only source of data needs a thread of its own."""
        messages = self._expected[source]
        if self._wire.waiters.is_interruptible or messages[-1].phase > 0:
            return True
        if not self._identity.is_eager:
            return len(messages) > _MAX_INLINE_MESSAGES
        # An eager payload may arrive while the calling thread is too busy to time it. But on a fast link a
        # thread costs up to a third of the call, so only some calls are timed there.
        is_due = self._identity.number % _TIME_EVERY == 0 or not self._wire.last_delivery_s
        self._is_timed = is_due or self._wire.is_distant or is_link_slow(self._wire)
        return self._is_timed

    def has_arrived(self, phase: int, index: int) -> bool:
        """Returns whether message ``index`` of ``phase`` came from all peers, refused or not."""
        return self._num_arrived.get((phase, index), 0) >= len(self._wire.peers)

    def wait_for(self, phase: int, index: int) -> None:
        """Waits until the message `has_arrived`."""
        self._receive_inline()
        with self._lock:
            while not self.has_arrived(phase, index) and self._failure is None:
                self._wait_for_change()
        if self._failure is not None:
            raise self._failure

    def wait_for_all(self) -> None:
        """Waits until the window is received; raises PeerError if a source is lost."""
        self._receive_inline()
        with self._lock:
            while self._num_accepting or (self._num_receiving and not self._has_stuck_threads):
                self._wait_for_change()
        if self._failure is not None:
            raise self._failure

    def count_framing_nbytes(self) -> int:
        """Returns what gloo has sent to request the messages of this window."""
        num_receives = 0
        for messages in self._expected.values():
            for message in messages:
                if message.is_announced:
                    num_receives += 1
                if message.payload_work is not None:
                    num_receives += 1
        return RECEIVE_FRAMING_NBYTES * num_receives

    def abandon(self, failure: PeerError) -> None:
        """Accepts nothing more, and leaves the unfinished receives and their memory to the wire."""
        with self._lock:
            self._failure = self._failure or failure
            while self._num_accepting and self._changed is not None:
                self._wait_for_change()
        self._wire.keep_forever(self._identity.number, [self._expected, *self._wire.recv_arena.abandon()])

    def close(self, stats: CallStats) -> None:
        """Adds the bytes received and their time on the wire to ``stats``."""
        self._accept = _ignore  # it refers to the collective, which refers to this
        stats.bytes_received += sum(self._sizes)
        stats.wire_s = (stats.wire_s or 0.0) + _measure_union(self._wire_intervals_s)

    def _wait_for_change(self) -> None:
        """Waits for a thread's progress, or until the group is gone. The lock must be held."""
        waiters = self._wire.waiters
        assert self._changed is not None
        self._changed.wait(POLL_S if waiters.is_interruptible else None)
        if waiters.is_gone() and not self._has_stuck_threads:
            self._has_stuck_threads = True
            self._failure = self._failure or self._wire.fail_as_ended(self._identity.collective)

    def _notify(self, *, is_complete: bool) -> None:
        """Wakes the collective's thread, which waits only for all sources together, or for a failure."""
        if self._changed is not None and (is_complete or self._failure is not None):
            self._changed.notify_all()

    def _receive_inline(self) -> None:
        while self._inline_sources:
            self._receive_from(self._inline_sources.pop(0))

    def _receive_from(self, source: int) -> None:
        failure = None
        try:
            self._receive_messages(source, self._expected[source])
        except Exception as error:  # from a lost peer: the call cannot continue
            failure = error
        with self._lock:
            self._failure = self._failure or failure
            self._num_receiving -= 1
            self._notify(is_complete=self._num_receiving == 0)

    def _receive_messages(self, source: int, messages: Sequence[Incoming]) -> None:
        """Waits for the messages of ``source`` in order, and times, checks and delivers each one."""
        phase_start_s = 0.0
        phase_nbytes = 0
        for position, message in enumerate(messages):
            if message.is_announced:
                phase_start_s = self._wait_for_header(message)
                phase_nbytes = 0
            if position == 0:
                if not self._open_first_message(message):
                    self._skip(messages)
                    return
                if not self._identity.is_eager:
                    self._post_payloads(messages[1:])
                    self._sender.release(source)
            if message.is_empty:
                continue
            if message.payload_work is not None:
                self._wait_for_payload(message.payload_work, source)
                if position > 0:  # `_open_first_message` has set the size of the first
                    message.nbytes = message.inbox.filled_nbytes()
                    if message.is_announced:
                        message.nbytes -= HEADER_NBYTES
                phase_nbytes += message.nbytes
                ends_phase = message is messages[-1] or messages[position + 1].is_announced
                self._record_timing(message, phase_start_s, phase_nbytes, ends_phase)
            self._sizes.append(message.nbytes)
            message.packets = self._checker.check_packets(message.inbox, source, message.header)
            if not self._deliver(message):
                return

    def _wait_for_header(self, message: Incoming) -> float:
        """Waits for the announcement of ``message``; returns the time of its arrival."""
        start_s = time.monotonic()
        collective = self._identity.collective
        if message.header_work is not None:  # in a resumed call it has arrived
            self._wire.wait_for_message(message.header_work, collective, "message from", message.source)
        end_s = time.monotonic()
        self._sizes.append(HEADER_NBYTES)
        if message.opening is None:
            message.inbox.bytes[:HEADER_NBYTES] = message.inbox.header_bytes
        if message.is_empty:
            self.number_waits_s[message.source] = end_s - start_s
        return end_s

    def _wait_for_payload(self, work: dist.Work, source: int) -> None:
        self._wire.wait_for_message(work, self._identity.collective, "payload from", source)

    def _record_timing(self, message: Incoming, start_s: float, num_bytes: int, ends_phase: bool) -> None:
        """Records that ``num_bytes`` have arrived since the announcement at ``start_s``."""
        end_s = time.monotonic()
        if message.phase == 0 and not self._identity.is_eager:  # the peer waited for this rank's header
            announced_s = self._sender.announced_at_s.get(message.source, 0.0)
            start_s = min(max(start_s, announced_s), end_s)
        if ends_phase:
            self._wire_intervals_s.append((start_s, end_s))
            message.inbox.wire_s = end_s - start_s
        # A later phase may begin while this thread is busy with an earlier one, and would look too fast.
        # If there is no earlier one, its first message is metered; the next may wait for a third rank.
        is_metered = ends_phase if message.phase == 0 else message is self._find_first_payload(message.source)
        if is_metered and self._is_timed:
            self._wire.deliveries.append((message.source, num_bytes, end_s - start_s))  # for the link meters
        if is_metered:
            self._wire.last_delivery_s = end_s - start_s

    def _find_first_payload(self, source: int) -> Incoming:
        return next(message for message in self._expected[source] if not message.is_empty)

    def _open_first_message(self, message: Incoming) -> bool:
        """Checks the header of a source's first message, and posts the receive of the rest if there is one.

        Returns False if the sizes of the source's messages are unknown, so that they cannot be received.
        """
        assert message.opening is not None
        checker = self._checker
        source = message.source
        layout = message.inbox.layout
        raw, whole_nbytes = message.opening.read()  # the size is None if only a header has arrived
        header = checker.check_header(raw, layout.specs[0], source)
        num_bytes = (
            layout.nbytes if layout.is_fixed or not header else HEADER_NBYTES + header["payload_nbytes"]
        )
        if whole_nbytes not in (None, num_bytes):
            problem = f"expected {num_bytes} bytes, got {whole_nbytes}; pass equal sizes"
            checker.refuse(source, PeerError, problem)
            checker.mismatched_peers.add(source)
        if header is None and not layout.is_fixed:
            checker.mismatched_peers.add(source)
        if source in checker.mismatched_peers:
            self._drain(message, raw if whole_nbytes is None else None)
            return False

        message.header = header
        message.nbytes = num_bytes - HEADER_NBYTES
        if whole_nbytes is not None:
            # A whole message cannot be timed, so it counts with the duration that was last measured.
            now_s = time.monotonic()
            self._wire_intervals_s.append((max(now_s - message.inbox.wire_s, self._begun_s), now_s))
            message.inbox = message.opening.as_inbox(layout)
            return True
        message.inbox.bytes[:HEADER_NBYTES] = raw  # if it is refused, `check_packets` does so again
        if header is not None and message.is_empty:
            checker.read_flags(header)
            self.numbers[source] = header["seed"]
        if message.nbytes and not self._identity.is_eager:
            rest = message.inbox.rest
            message.payload_work = self._post_payload(
                message, rest if layout.is_fixed else rest[: message.nbytes]
            )
        return True

    def _post_payloads(self, messages: Sequence[Incoming]) -> None:
        """Posts receives of the largest size; gloo accepts a shorter message than it has room for."""
        for message in messages:
            if not message.is_empty:
                buffer = message.inbox.rest if message.is_announced else message.inbox.buffer
                message.payload_work = self._post_payload(message, buffer)

    def _post_payload(self, message: Incoming, buffer: torch.Tensor) -> dist.Work:
        tag = self._identity.payload_tag(message.phase, message.index, is_announced=message.is_announced)
        return self._wire.post("recv", buffer, message.source, tag)

    def _deliver(self, message: Incoming) -> bool:
        """Passes ``message`` to the collective; returns False instead if the call has failed."""
        with self._lock:
            if self._failure is not None:
                return False  # the results belong to the caller again
            self._num_accepting += 1
        is_accepted = False
        try:
            self._accept(message)
            is_accepted = True
        finally:
            key = (message.phase, message.index)
            with self._lock:
                self._num_accepting -= 1
                if is_accepted:
                    self._num_arrived[key] = self._num_arrived.get(key, 0) + 1
                self._notify(is_complete=self.has_arrived(*key))
        return True

    def _drain(self, message: Incoming, raw_header: bytes | None) -> None:
        """Receives and drops the payload of a refused message, so that its sender is not blocked.

        ``raw_header`` is None if the payload came with it.
        """
        if self._identity.is_eager:  # the receives are posted, and the payloads may still arrive
            self._wire.keep_forever(self._identity.number, self._wire.recv_arena.abandon())
            return
        num_bytes = 0 if raw_header is None else self._read_plausible_size(raw_header, message.inbox.layout)
        if num_bytes == 0:
            self._sender.release(message.source)
            return
        work = self._post_payload(message, torch.empty(num_bytes, dtype=torch.uint8, device="cpu"))
        self._sender.release(message.source)
        self._wait_for_payload(work, message.source)
        self._sizes.append(num_bytes)

    def _read_plausible_size(self, raw_header: bytes, layout: Layout) -> int:
        """Returns the size of the payload that a refused header announces; 0 if it cannot be trusted."""
        try:
            header = parse_header(raw_header)
        except FrameError:
            return 0
        # A peer in another call notices that by itself, and its message may be longer than the header says.
        if describe_difference(self._identity.bits, header.round) or len(layout.specs) > 1:
            return 0
        is_small_enough = should_drain(header.payload_nbytes, layout.specs[0].numel)
        return header.payload_nbytes if is_small_enough else 0

    def _skip(self, messages: Sequence[Incoming]) -> None:
        """Delivers all messages of a source as refused, and leaves their open receives to the wire."""
        works = [(message.header_work, message.payload_work) for message in messages]
        self._wire.keep_forever(self._identity.number, works)
        for message in messages:
            if not message.is_empty:
                message.packets = [None] * len(message.inbox.packets)
                self._deliver(message)


def _ignore(message: Incoming) -> None:
    pass


def _measure_union(intervals: Sequence[tuple[float, float]]) -> float:
    """Returns the length of the union of intervals (start, end)."""
    length = 0.0
    latest_end = -math.inf
    for start, end in sorted(intervals):
        length += max(0.0, end - max(start, latest_end))
        latest_end = max(latest_end, end)
    return length
