"""Messages between nodes in different processes, over torch.distributed point to point.

A message consists of a header of fixed size and a payload. Measured with torch 2.13, gloo aborts the
receiving process if a message is longer than its receive, so the payload is received into exactly the size in
the checked header. One operation that times out closes all connections of the group, so a timeout is final
and cannot be used to poll. A send does not complete before its receive is posted, and ``is_completed`` stays
False until ``wait``. Every message of a group has its own tags, so a message that a faulty peer left
unreceived is never taken for a later one.

A receive that is posted after the header costs a round trip. So a node with distant peers posts one of a
fixed size in advance, and every sender divides a longer payload there.

All nodes make each call of `deliver` or `any` together, as one phase. The *twin* of a group with NCCL alone
is a gloo group of the same ranks.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from weakref import WeakKeyDictionary, finalize

import torch
import torch.distributed as dist

from dance.base.snapshot import check_default_group
from dance.codecs.base import HEADER_NBYTES
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.devices.pcie import Downloads
from dance.distributed.engine.threads import Waiters
from dance.distributed.exchange.message import CONTROL, Expected, Message, check_boxes, make_received
from dance.distributed.exchange.traffic import Meters, Traffic, raw_nbytes
from dance.distributed.groups import lifetime
from dance.distributed.groups.connections import watch_connections
from dance.distributed.groups.meters import add_carrier, show_meter
from dance.distributed.groups.settings_check import has_gloo
from dance.distributed.groups.timeouts import describe_failure, describe_lost_peers
from dance.distributed.groups.torch_internals import default_group, get_group_name, get_store, get_timeout
from dance.distributed.members import Members
from dance.distributed.transports.gloo.spreader import get_spreader
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.errors import FrameError, PeerError

_FIRST_TAG = 1 << 20  # above the small tags that other users of the group may use
_TAGS = 1 << 30
_FIRST_PART_NBYTES = 4 << 20  # pages of its buffer that no message reaches take no memory


# Messages so far by (source, target), shared by all exchanges of a group, whose tags must differ, too.
_SEQUENCES: WeakKeyDictionary[dist.ProcessGroup, dict[tuple[int, int], int]] = WeakKeyDictionary()
_TWINS: WeakKeyDictionary[dist.ProcessGroup, dist.ProcessGroup] = WeakKeyDictionary()


@dataclass(kw_only=True)
class _Outgoing:
    """One message that is being sent."""

    message: Message
    header: torch.Tensor
    payload: torch.Tensor
    works: list[dist.Work] = field(default_factory=list)


@dataclass(frozen=True)
class _EarlyPart:
    """A receive for the first part of a payload, which was posted before the header arrived."""

    buffer: torch.Tensor
    work: dist.Work


@dataclass(kw_only=True)
class _Incoming:
    """One expected message that is being received."""

    expect: Expected
    tag: int
    slot: tuple[int, str, int]  # source, kind, index among these in the phase; selects the buffers
    header: torch.Tensor
    work: dist.Work
    early_part: _EarlyPart | None = None  # until it is awaited
    num_bytes: int = 0  # received, whether accepted or not
    raw_bytes: int = 0
    payload_s: float = 0.0  # from its header to its end
    packet: Packet | None = None
    error: Exception | None = None


class ProcessGroupExchange:
    """Delivers over ``group`` (None: the default one). A process has one node, whose id is its rank.

    A phase may take ``timeout_s``; None takes the timeout of the group. After a timeout or a lost peer the
    exchange can no longer be used. The errors then name the lost node if ``members`` know it. Messages travel
    over the host: for a group with NCCL alone, all ranks create their first exchange together.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        *,
        timeout_s: float | None = None,
        members: Members | None = None,
    ) -> None:
        if not dist.is_initialized():
            raise ValueError(
                "exchange: torch.distributed is not initialised; run under torchrun and call "
                "torch.distributed.init_process_group('gloo')"
            )
        if timeout_s is not None and not timeout_s > 0.0:
            raise ValueError(f"exchange: expected timeout_s above 0, got {timeout_s}")
        if dist.get_rank(group) < 0:
            raise ValueError("exchange: this process is not a member of the group; make one in members only")
        self._requested_timeout_s = timeout_s
        self._members = members
        self._deadline_s = math.inf  # of this phase
        self.counts = Traffic()
        self.links = Meters()
        self.payload_s = 0.0
        """The longest time that a payload of the last phase took to arrive, after its header."""
        self._start_s = time.monotonic()
        self.num_nodes = dist.get_world_size(group)
        self.nodes = (dist.get_rank(group),)
        self._group = group if has_gloo(group) else _gloo_twin(group)
        watch_connections(self._group)
        self._watchdog = get_watchdog(self.group)
        self._spreader = get_spreader(self.group)  # None unless a peer is distant
        self._abandoned_parts: list[_EarlyPart] = []  # gloo may still write to them
        self._sequence = _SEQUENCES.setdefault(self.group, {})
        self._buffers: dict[tuple[int, str, int], tuple[torch.Tensor, torch.Tensor]] = {}
        self._broken: str | None = None
        self._waiters = Waiters(self.group)
        finalize(self, self._waiters.close).atexit = False
        self._timeout_s = get_timeout(self.group).total_seconds() if timeout_s is None else timeout_s

    def __reduce__(self) -> tuple[Callable[[], ProcessGroupExchange], tuple[()]]:
        """Makes a copy, or pickle, a new exchange over the default group of its process."""
        default_twin = _TWINS.get(default_group()) if dist.is_initialized() else None
        # This raises TypeError for any group but None, which stands for the default one.
        check_default_group(None if self._group is default_twin else self._group, "exchange")
        return partial(ProcessGroupExchange, timeout_s=self._requested_timeout_s), ()

    @property
    def group(self) -> dist.ProcessGroup:
        """The process group in use; its ranks are the nodes."""
        return self._group or default_group()

    def deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """Sends ``outbox``, and returns the ``expected`` messages in their order; see `Exchange.deliver`."""
        check_boxes(outbox, expected, self.nodes, self.num_nodes)  # validates their sources and targets
        sends = _prepare_sends(outbox)  # may raise, so before anything is posted
        self._begin_phase()
        receives = self._post_receives(expected)
        for send in sends:
            self._post_send(send)
        self._wait_for_all(receives, sends)
        self._abandon_early_parts(receives)
        self._count_receives(receives)
        self._check_usable()
        for receive in receives:
            if isinstance(receive.error, FrameError):
                raise FrameError(f"{receive.expect}: {receive.error}") from receive.error
            if receive.error is not None:
                raise receive.error
        return [make_received(receive.expect, receive.packet) for receive in receives if receive.packet]

    def any(self, flag: bool) -> bool:
        """Returns whether any node has raised ``flag``. Each sends one byte to node 0, and gets one back."""
        self._begin_phase()
        node = self.nodes[0]
        if node != 0:
            self._send_flag(node, 0, flag)
            return self._receive_flags([0], node)
        peers = range(1, self.num_nodes)
        is_raised = self._receive_flags(peers, node) or flag
        for peer in peers:
            self._send_flag(node, peer, is_raised)
        return is_raised

    def elapsed_s(self, node: int) -> float:
        return time.monotonic() - self._start_s

    def compute(self, node: int, seconds: float, share: float = 0.0) -> None:
        """Does nothing. A simulated exchange advances its clock here, but `elapsed_s` is real time."""

    def _post_send(self, send: _Outgoing) -> None:
        message = send.message
        tag = self._next_tag(message.source, message.target)
        send.works.append(self._post("send", send.header, message.target, tag))
        for part in _divide_payload(send.payload):
            send.works.append(self._post("send", part, message.target, tag + 1))
        raw_bytes = raw_nbytes(message.packet.numel, message.packet.dtype)
        num_bytes = send.header.numel() + send.payload.numel()
        self.counts.sent(message.source, message.kind, num_bytes, raw_bytes)

    def _receive_flags(self, sources: Sequence[int], target: int) -> bool:
        """Returns whether any of ``sources`` has sent a raised flag."""
        flags = torch.zeros(len(sources), 1, dtype=torch.uint8, device="cpu")
        works = {}
        for source, buffer in zip(sources, flags, strict=True):
            works[source] = self._post("recv", buffer, source, self._next_tag(source, target))
        for source, work in works.items():
            self._wait(work, source, f"{CONTROL} from node {source} to node {target}")
            self._check_usable()
            self.counts.received(target, CONTROL, 1, 1)
        return bool(flags.any())

    def _send_flag(self, source: int, target: int, flag: bool) -> None:
        buffer = torch.tensor([flag], dtype=torch.uint8, device="cpu")
        work = self._post("send", buffer, target, self._next_tag(source, target))
        self.counts.sent(source, CONTROL, 1, 1)
        self._wait(work, target, f"{CONTROL} from node {source} to node {target}")
        self._check_usable()

    def _post_receives(self, expected: Sequence[Expected]) -> list[_Incoming]:
        receives: dict[int, _Incoming] = {}
        counts: Counter[tuple[int, str]] = Counter()
        for index in _canonical_order(expected):
            expect = expected[index]
            slot = (expect.source, expect.kind, counts[expect.source, expect.kind])
            counts[expect.source, expect.kind] += 1
            if slot not in self._buffers:
                header = torch.empty(HEADER_NBYTES, dtype=torch.uint8, device="cpu")
                self._buffers[slot] = (header, header.new_empty(0))
            header = self._buffers[slot][0]
            tag = self._next_tag(expect.source, expect.target)
            work = self._post("recv", header, expect.source, tag)
            receives[index] = _Incoming(expect=expect, tag=tag, slot=slot, header=header, work=work)
            if self._spreader is not None and 0 not in expect.shape:
                buffer = self._payload_buffer(slot, _FIRST_PART_NBYTES)
                work = self._post("recv", buffer, expect.source, tag + 1)
                receives[index].early_part = _EarlyPart(buffer, work)
        return [receives[index] for index in range(len(expected))]

    def _wait_for_all(self, receives: Sequence[_Incoming], sends: Sequence[_Outgoing]) -> None:
        """Waits until all is received and sent; a thread per source, so that a slow peer delays no other.

        Threads that still wait for a group that has ended are left behind.
        """
        by_source: defaultdict[int, list[_Incoming]] = defaultdict(list)
        for receive in sorted(receives, key=lambda receive: receive.tag):
            by_source[receive.expect.source].append(receive)
        tasks = {source: partial(self._complete, by_source[source], ()) for source in by_source}
        # If the group may end, a send may never complete, so the caller must not wait for it itself.
        thread_awaits_sends = bool(sends) and self._waiters.is_interruptible
        if thread_awaits_sends:
            last_source = next(reversed(by_source), self.nodes[0])
            tasks[last_source] = partial(self._complete, by_source[last_source], sends)
        have_all_finished = self._waiters.run(tasks)
        if not have_all_finished:
            self._mark_broken("a message", RuntimeError("the process group has ended"))
        elif not thread_awaits_sends:
            self._complete((), sends)

    def _abandon_early_parts(self, receives: Sequence[_Incoming]) -> None:
        """Takes the buffers out of use whose payloads were refused, and may still arrive."""
        for receive in receives:
            if receive.early_part is not None:
                self._abandoned_parts.append(receive.early_part)
                del self._buffers[receive.slot]

    def _count_receives(self, receives: Sequence[_Incoming]) -> None:
        """Runs on the caller's thread, because the waiting threads must not write to shared objects."""
        self.payload_s = max((receive.payload_s for receive in receives), default=0.0)
        for receive in receives:
            if receive.num_bytes:
                expect = receive.expect
                self.counts.received(expect.target, expect.kind, receive.num_bytes, receive.raw_bytes)

    def _complete(self, receives: Sequence[_Incoming], sends: Sequence[_Outgoing]) -> None:
        """Waits for these messages in turn."""
        for receive in receives:
            try:
                receive.packet = self._receive_message(receive)
            except Exception as error:  # raised later: the other threads must finish with their buffers first
                receive.error = error
        for send in sends:
            message = send.message
            subject = f"{message.kind} from node {message.source} to node {message.target}"
            for work in send.works:
                self._wait(work, message.target, subject)

    def _receive_message(self, receive: _Incoming) -> Packet | None:
        """Waits for the header, checks it, and fetches the payload. Returns None if the exchange broke."""
        expect = receive.expect
        if not self._wait(receive.work, expect.source, f"header of {expect}"):
            return None
        receive.num_bytes = receive.raw_bytes = HEADER_NBYTES
        header = parse_header(receive.header)  # if it raises, the payload is never received
        rejection: Exception | None = None
        try:
            expect.check(header)
        except PeerError as error:
            # A rejected payload is still received and dropped, so that its sender is not blocked.
            is_small_enough = expect.drains(header.payload_nbytes)
            if not is_small_enough:
                raise  # the sender will run into its timeout
            rejection = error
        payload = self._payload_buffer(receive.slot, header.payload_nbytes)
        if header.payload_nbytes:
            start_s = time.monotonic()
            if not self._receive_payload(receive, payload):
                return None
            receive.payload_s = time.monotonic() - start_s
            self.links.observe(expect.source, expect.target, header.payload_nbytes, receive.payload_s)
            show_meter(self.group, expect.source, self.links[expect.source, expect.target])
            receive.num_bytes += header.payload_nbytes
            receive.raw_bytes = raw_nbytes(header.numel, header.dtype)
        if rejection is not None:
            raise rejection
        return Packet.from_parts(header, payload, expect=(expect.codec, expect.shape, expect.dtype))

    def _receive_payload(self, receive: _Incoming, payload: torch.Tensor) -> bool:
        """Fills ``payload``. Returns False if the exchange broke."""
        source = receive.expect.source
        early_part = receive.early_part
        parts = _divide_payload(payload)
        works = [] if early_part is None else [early_part.work]
        works += [self._post("recv", part, source, receive.tag + 1) for part in parts[len(works) :]]
        if not all(self._wait(work, source, f"payload of {receive.expect}") for work in works):
            return False
        if early_part is not None and early_part.buffer.data_ptr() != payload.data_ptr():  # it has grown
            parts[0].copy_(early_part.buffer)
        receive.early_part = None
        return True

    def _payload_buffer(self, slot: tuple[int, str, int], num_bytes: int) -> torch.Tensor:
        header, payload = self._buffers[slot]
        if payload.numel() < num_bytes:  # allocation takes longer than any codec, so buffers only grow
            payload = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
            self._buffers[slot] = (header, payload)
        return payload[:num_bytes]

    def _next_tag(self, source: int, target: int) -> int:
        """Returns the tag of the next header of this pair, which both ends count; its payload has tag + 1."""
        number = self._sequence.get((source, target), 0)
        self._sequence[source, target] = number + 1
        return _FIRST_TAG + 2 * number % _TAGS

    def _post(self, direction: str, buffer: torch.Tensor, peer: int, tag: int) -> dist.Work:
        """Starts to "send" ``buffer`` to ``peer``, or to "recv" it from there."""
        operation = dist.isend if direction == "send" else dist.irecv
        try:
            self._watchdog.watch(peer)
            if self._spreader is not None:
                return self._spreader.post(self.group, direction, buffer, peer, tag)
            work = operation(buffer, dist.get_global_rank(self.group, peer), group=self._group, tag=tag)
        except RuntimeError as error:
            self._mark_broken(f"node {peer}", error)
            raise self._make_error() from error
        assert work is not None  # this process is a member of the group
        return work

    def _wait(self, work: dist.Work, peer: int, subject: str) -> bool:
        """Waits for ``work``. On a timeout or lost peer, marks the exchange as broken; returns False."""
        # At least 1 ms, because gloo reads a timeout of 0 as no timeout.
        timeout = timedelta(seconds=max(0.001, self._deadline_s - time.monotonic()))
        waiter = self._spreader or self._watchdog
        try:
            waiter.wait(work, peer, timeout)
        except RuntimeError as error:
            self._mark_broken(subject, error)
            return False
        return True

    def _mark_broken(self, subject: str, error: Exception) -> None:
        """Also fails the other nodes, which may wait for this one and not for the lost one."""
        if self._broken is None:
            self._broken = describe_failure(f"exchange: {subject}", error)
            self._broken += describe_lost_peers("node", self._watchdog.list_lost_peers())
            self._watchdog.disconnect()
            if self._spreader is not None:
                self._spreader.close()

    def _begin_phase(self) -> None:
        self._check_usable()
        self._deadline_s = time.monotonic() + self._timeout_s

    def _check_usable(self) -> None:
        if self._broken is not None:
            raise self._make_error()

    def _make_error(self) -> PeerError:
        error = PeerError(self._broken)
        return error if self._members is None else self._members.explain(error)


def _prepare_sends(outbox: Sequence[Message]) -> list[_Outgoing]:
    """Returns the messages with their bytes on the host, from where gloo sends, in the canonical order."""
    for message in outbox:
        message.packet.sender = message.source
    host_copies = Downloads(message.packet for message in outbox)
    sends = []
    for message in outbox:
        header_bytes, payload = host_copies.get_packet(message.packet)._to_host_parts()
        header = torch.frombuffer(bytearray(header_bytes), dtype=torch.uint8)
        if not payload.flags.writeable:  # torch does not accept read-only memory
            payload = payload.copy()
        sends.append(_Outgoing(message=message, header=header, payload=torch.from_numpy(payload)))
    return [sends[index] for index in _canonical_order(outbox)]


def _divide_payload(payload: torch.Tensor) -> list[torch.Tensor]:
    parts = [payload[:_FIRST_PART_NBYTES], payload[_FIRST_PART_NBYTES:]]
    return [part for part in parts if len(part)]


def _canonical_order(messages: Sequence[Message] | Sequence[Expected]) -> list[int]:
    """Returns the order in which both ends number messages: by pair, by kind, then as given."""
    keys = [(message.source, message.target, message.kind) for message in messages]
    return sorted(range(len(keys)), key=lambda index: keys[index])


def _gloo_twin(group: dist.ProcessGroup | None) -> dist.ProcessGroup:
    """Returns a gloo group of the same ranks. Unlike with `new_group`, other processes take no part."""
    group = group or default_group()
    if group not in _TWINS:
        store = get_store(group)
        name = f"{get_group_name(group)}/gloo"
        ranks = dist.get_process_group_ranks(group)
        timeout = dist.default_pg_timeout
        _TWINS[group] = lifetime.make_group(
            store, name, ranks, dist.get_rank(), connect_s=timeout.total_seconds(), timeout=timeout
        )
        add_carrier(group, _TWINS[group], range(group.size()))
    return _TWINS[group]
