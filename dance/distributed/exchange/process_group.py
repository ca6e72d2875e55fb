"""Messages between nodes in different processes, over torch.distributed point to point.

A message is a header of fixed size and a payload. Measured with torch 2.13, gloo aborts the receiving process
if a message is longer than its receive, so the payload is received into exactly the size in the checked
header. One operation that times out closes all connections of the group, so a timeout is final and cannot be
used to poll. A send does not complete before its receive is posted, and ``is_completed`` stays False until
``wait``. Every message of a group has its own tags, so a message that a faulty peer left unreceived is never
taken for a later one.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, finalize

import torch
import torch.distributed as dist

from dance.base.snapshot import check_group
from dance.codecs import HEADER_NBYTES
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed import lifetime
from dance.distributed.connections import watch_connections
from dance.distributed.exchange.message import CONTROL, Expected, Message, check_boxes
from dance.distributed.exchange.traffic import Meters, Traffic, raw_nbytes
from dance.distributed.members import Members
from dance.distributed.threads import Waiters
from dance.distributed.timeouts import lost
from dance.distributed.torch_internals import default_group, name_of, store_of, timeout_of
from dance.errors import FrameError, PeerError

_FIRST_TAG = 1 << 20  # above the small tags that other users of the group may use
_TAGS = 1 << 30
_Sends = Sequence[tuple[Message, Sequence[Any]]]  # with their operations

# Messages so far by (source, target), shared by all exchanges of a group, whose tags must differ, too.
_SEQUENCES: WeakKeyDictionary[dist.ProcessGroup, dict[tuple[int, int], int]] = WeakKeyDictionary()
_TWINS: WeakKeyDictionary[Any, dist.ProcessGroup] = WeakKeyDictionary()


@dataclass(kw_only=True)
class _Incoming:
    """One expected message that is being received."""

    expect: Expected
    tag: int
    slot: tuple[int, str, int]  # source, kind, index among these in the phase; selects the buffers
    header: torch.Tensor
    work: Any
    num_bytes: int = 0  # received, whether accepted or not
    raw_bytes: int = 0
    payload_s: float = 0.0  # from its header to its end
    message: Message | None = None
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
        self._given_timeout_s = timeout_s
        self._members = members
        self._deadline_s = math.inf  # of this phase
        self.counts = Traffic()
        self._links = Meters()
        self.payload_s = 0.0
        """The longest time that a payload of the last phase took to arrive, after its header."""
        self.meanwhile: Callable[[], None] | None = None
        """Called once, in the next phase, while its messages are in flight."""
        self._start_s = time.monotonic()
        world = dist.get_world_size(group)
        self._use(
            group if "cpu:" in dist.get_backend_config(group) else _gloo_twin(group), range(world), world
        )
        self._timeout_s = timeout_of(self.group).total_seconds() if timeout_s is None else timeout_s

    def __reduce__(self) -> tuple[Any, ...]:
        """Makes a copy, or pickle, a new exchange over the default group of its process."""
        check_group(None if self._group is _TWINS.get(dist.group.WORLD) else self._group, "exchange")
        return partial(ProcessGroupExchange, timeout_s=self._given_timeout_s), ()

    def continue_in(self, group: dist.ProcessGroup, nodes: Sequence[int], num_nodes: int) -> None:
        """Continues over a group whose ranks are ``nodes`` of ``num_nodes``; counts and meters stay."""
        former = self._waiters
        self._use(group, nodes, num_nodes)
        former.close()

    def _use(self, group: dist.ProcessGroup | None, nodes: Sequence[int], num_nodes: int) -> None:
        watch_connections(group)
        self._group = group
        self.num_nodes = num_nodes
        self.nodes = (nodes[dist.get_rank(group)],)
        self.lost = frozenset(range(num_nodes)) - {*nodes}
        self._ranks = {node: dist.get_global_rank(self.group, rank) for rank, node in enumerate(nodes)}
        self._sequence = _SEQUENCES.setdefault(self.group, {})
        # New buffers, because a thread may still wait for the rest of a message in the old ones.
        self._buffers: dict[tuple[int, str, int], tuple[torch.Tensor, torch.Tensor]] = {}
        self._broken: str | None = None
        self._waiters: Waiters = Waiters(self.group)
        finalize(self, self._waiters.close).atexit = False

    @property
    def group(self) -> dist.ProcessGroup:
        """The process group in use; its ranks are the nodes that are not lost, in their order."""
        return self._group or default_group()

    @property
    def links(self) -> Meters:
        return self._links

    def deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """See `Exchange.deliver`."""
        check_boxes(outbox, expected, self.nodes, self.num_nodes)
        parts = [self._parts(message) for message in outbox]  # may raise, so before anything is posted
        self._begin()
        incoming = self._post_receives(expected)
        sends = self._post_sends(outbox, parts)
        meanwhile, self.meanwhile = self.meanwhile, None
        if meanwhile is not None:
            meanwhile()
        self._finish(incoming, sends)
        self._check_usable()
        for each in incoming:
            if isinstance(each.error, FrameError):
                raise FrameError(f"{each.expect}: {each.error}") from each.error
            if each.error is not None:
                raise each.error
        return [each.message for each in incoming if each.message is not None]

    def any(self, flag: bool) -> bool:
        """See `Exchange.any`. Sends one byte from every node to node 0, and one back."""
        self._begin()
        own = self.nodes[0]
        peers = [0] if own else [node for node in range(1, self.num_nodes) if node not in self.lost]
        if own:
            self._send_flag(own, 0, flag)
        received = []
        for source in peers:
            buffer = torch.zeros(1, dtype=torch.uint8, device="cpu")
            received.append((source, buffer, self._post(dist.irecv, buffer, source, self._tag(source, own))))
        for source, buffer, work in received:
            self._wait(work, f"{CONTROL} from node {source} to node {own}")
            self._check_usable()
            self.counts.received(own, CONTROL, 1, 1)
            flag = flag or bool(buffer[0])
        if not own:
            for target in peers:
                self._send_flag(0, target, flag)
        return flag

    def elapsed_s(self, node: int) -> float:
        return time.monotonic() - self._start_s

    def compute(self, node: int, seconds: float, share: float = 0.0) -> None:
        """Does nothing: `elapsed_s` is real time."""

    def _parts(self, message: Message) -> tuple[torch.Tensor, torch.Tensor]:
        packet = message.packet
        packet.sender = message.source
        stamp, payload = packet._on_host()  # gloo sends from the host
        header = torch.frombuffer(bytearray(stamp), dtype=torch.uint8)
        if not payload.flags.writeable:  # torch does not accept read-only memory
            payload = payload.copy()
        return header, torch.from_numpy(payload)

    def _post_sends(
        self, outbox: Sequence[Message], parts: Sequence[tuple[torch.Tensor, torch.Tensor]]
    ) -> list[tuple[Message, list[Any]]]:
        sends = []
        for k in _canonical_order(outbox):
            message, (header, payload) = outbox[k], parts[k]
            tag = self._tag(message.source, message.target)
            works = [self._post(dist.isend, header, message.target, tag)]
            if payload.numel():
                works.append(self._post(dist.isend, payload, message.target, tag + 1))
            raw_bytes = raw_nbytes(message.packet.numel, message.packet.dtype)
            num_bytes = header.numel() + payload.numel()
            self.counts.sent(message.source, message.kind, num_bytes, raw_bytes)
            sends.append((message, works))
        return sends

    def _send_flag(self, source: int, target: int, flag: bool) -> None:
        buffer = torch.tensor([flag], dtype=torch.uint8, device="cpu")
        work = self._post(dist.isend, buffer, target, self._tag(source, target))
        self.counts.sent(source, CONTROL, 1, 1)
        self._wait(work, f"{CONTROL} from node {source} to node {target}")
        self._check_usable()

    def _post_receives(self, expected: Sequence[Expected]) -> list[_Incoming]:
        incoming: dict[int, _Incoming] = {}
        counts: Counter[tuple[int, str]] = Counter()
        for k in _canonical_order(expected):
            expect = expected[k]
            slot = (expect.source, expect.kind, counts[expect.source, expect.kind])
            counts[expect.source, expect.kind] += 1
            if slot not in self._buffers:
                room = torch.empty(HEADER_NBYTES, dtype=torch.uint8, device="cpu")
                self._buffers[slot] = (room, room[:0])
            header = self._buffers[slot][0]
            tag = self._tag(expect.source, expect.target)
            work = self._post(dist.irecv, header, expect.source, tag)
            incoming[k] = _Incoming(expect=expect, tag=tag, slot=slot, header=header, work=work)
        return [incoming[k] for k in range(len(expected))]

    def _finish(self, incoming: Sequence[_Incoming], sends: _Sends) -> None:
        """Waits until all is received and sent; a thread per source, so that a slow peer delays no other.

        Threads that still wait for a group that has ended are left behind.
        """
        by_source: defaultdict[int, list[_Incoming]] = defaultdict(list)
        for each in sorted(incoming, key=lambda each: each.tag):
            by_source[each.expect.source].append(each)
        waited = sends if self._waiters.may_end else ()
        last = next(reversed(by_source), self.nodes[0])  # its thread also waits until all is sent
        tasks = {
            source: partial(self._receive_all, by_source[source], waited if source == last else ())
            for source in (by_source or ([last] if waited else []))
        }
        if not self._waiters.run(tasks):
            self._break("a message", RuntimeError("the process group has ended"))
        elif not waited:
            self._finish_sends(sends)
        self.payload_s = max((each.payload_s for each in incoming), default=0.0)
        for each in incoming:  # counted here, because the threads must not write to shared objects
            if each.num_bytes:
                expect = each.expect
                self.counts.received(expect.target, expect.kind, each.num_bytes, each.raw_bytes)

    def _finish_sends(self, sends: _Sends) -> None:
        group = self._group
        for message, works in sends:
            for work in works:
                if self._group is group:
                    self._wait(work, f"{message.kind} from node {message.source} to node {message.target}")

    def _receive_all(self, incoming: Sequence[_Incoming], sends: _Sends) -> None:
        group = self._group
        for each in incoming:
            if self._group is not group:  # left behind
                return
            try:
                each.message = self._received(each)
            except Exception as error:  # raised later: the other threads must finish with their buffers first
                each.error = error
        if self._group is group:
            self._finish_sends(sends)

    def _received(self, each: _Incoming) -> Message | None:
        expect = each.expect
        if not self._wait(each.work, f"header of {expect}"):
            return None
        each.num_bytes = each.raw_bytes = HEADER_NBYTES
        header = parse_header(each.header)  # if it raises, the payload is never received; no tag is reused
        refused: Exception | None = None
        try:
            expect.check(header)
        except PeerError as error:
            if not expect.drains(header.payload_nbytes):
                raise  # too large to receive and drop; the sender will run into its timeout
            refused = error
        payload = self._payload_buffer(each.slot, header.payload_nbytes)
        if header.payload_nbytes:
            start_s = time.monotonic()
            work = self._post(dist.irecv, payload, expect.source, each.tag + 1)
            if not self._wait(work, f"payload of {expect}"):
                return None
            each.payload_s = time.monotonic() - start_s
            self._links.observe(expect.source, expect.target, header.payload_nbytes, each.payload_s)
            each.num_bytes += header.payload_nbytes
            each.raw_bytes = raw_nbytes(header.numel, header.dtype)
        if refused is not None:
            raise refused
        packet = Packet.from_parts(header, payload, expect=(expect.codec, expect.shape, expect.dtype))
        return Message(source=expect.source, target=expect.target, kind=expect.kind, packet=packet)

    def _payload_buffer(self, slot: tuple[int, str, int], num_bytes: int) -> torch.Tensor:
        header, payload = self._buffers[slot]
        if payload.numel() < num_bytes:  # allocation takes longer than any codec, so buffers only grow
            payload = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
            self._buffers[slot] = (header, payload)
        return payload[:num_bytes]

    def _tag(self, source: int, target: int) -> int:
        """Returns the tag of the next header of this pair, which both ends count; its payload has tag + 1."""
        number = self._sequence.get((source, target), 0)
        self._sequence[source, target] = number + 1
        return _FIRST_TAG + 2 * number % _TAGS

    def _post(self, operation: Callable[..., Any], buffer: torch.Tensor, peer: int, tag: int) -> Any:
        try:
            return operation(buffer, self._ranks[peer], group=self._group, tag=tag)
        except RuntimeError as error:
            self._break(f"node {peer}", error)
            raise self._failure() from error

    def _wait(self, work: Any, what: str) -> bool:
        """Waits for ``work``. On a timeout or lost peer, marks the exchange as broken; returns False."""
        group = self._group
        try:
            # At least 1 ms, because gloo reads a timeout of 0 as no timeout.
            work.wait(timedelta(seconds=max(0.001, self._deadline_s - time.monotonic())))
        except RuntimeError as error:
            if self._group is group:
                self._break(what, error)
            return False
        return self._group is group  # else this thread was left behind

    def _break(self, what: str, error: Exception) -> None:
        if self._broken is None:
            self._broken = lost(f"exchange: {what}", error)

    def _begin(self) -> None:
        self._check_usable()
        self._deadline_s = time.monotonic() + self._timeout_s

    def _check_usable(self) -> None:
        if self._broken is not None:
            raise self._failure()

    def _failure(self) -> PeerError:
        error = PeerError(self._broken)
        return error if self._members is None else self._members.explain(error)


def _canonical_order(items: Sequence[Message] | Sequence[Expected]) -> list[int]:
    """Returns the order in which both ends number messages: by pair, by kind, then as given."""
    return sorted(range(len(items)), key=lambda k: (items[k].source, items[k].target, items[k].kind))


def _gloo_twin(group: dist.ProcessGroup | None) -> dist.ProcessGroup:
    """Returns a gloo group of the same ranks. Unlike with `new_group`, other processes take no part."""
    group = group or default_group()
    if group not in _TWINS:
        store, name = store_of(group), f"{name_of(group)}/gloo"
        ranks, timeout = dist.get_process_group_ranks(group), dist.default_pg_timeout
        _TWINS[group] = lifetime.make(
            store, name, ranks, dist.get_rank(), connect_s=timeout.total_seconds(), timeout=timeout
        )
    return _TWINS[group]
