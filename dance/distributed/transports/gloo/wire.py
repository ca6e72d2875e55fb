"""`Wire`: one rank's end of a gloo group."""

from __future__ import annotations

import weakref
from collections import defaultdict, deque
from collections.abc import Sequence
from datetime import timedelta
from itertools import count

import torch
import torch.distributed as dist

from dance.distributed.engine.threads import Waiters, Worker
from dance.distributed.groups.timeouts import (
    LostPeerError,
    describe_failure,
    describe_lost_peers,
    guess_causes,
)
from dance.distributed.groups.torch_internals import get_timeout
from dance.distributed.transports.gloo.distance import agree_on_distance
from dance.distributed.transports.gloo.identity import CHANNELS
from dance.distributed.transports.gloo.messages import Arena, Inbox, Message, OpeningBuffer, Outgoing
from dance.distributed.transports.gloo.spreader import get_spreader
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.errors import PeerError

# What gloo adds on the wire: a sender's offer and the preamble of the data; a receiver's request.
SEND_FRAMING_NBYTES = 96
RECEIVE_FRAMING_NBYTES = 48
_MAX_DELIVERIES = 256  # kept until the meters are read; a meter uses the last 24 of its link
_MAX_KEPT_CALLS = 16


class Wire:
    """Sends and receives for one rank of a group; keeps the group's timeout and buffers.

    ``deliveries``: source, bytes and seconds of the payloads received since the meters last took them.
    """

    def __init__(self, group: dist.ProcessGroup, *, is_distant: bool | None = None) -> None:
        self.rank = group.rank()
        self.world = group.size()
        self.peers = [rank for rank in range(self.world) if rank != self.rank]
        # Each rank begins with another peer, so that the first messages do not queue at one receiver.
        self.send_order = self.peers[self.rank :] + self.peers[: self.rank]
        self._group = weakref.ref(group)
        self._timeout = get_timeout(group)
        self.broken: str | None = None  # why the group cannot be used any more
        self.deliveries: deque[tuple[int, int, float]] = deque(maxlen=_MAX_DELIVERIES)
        self.last_delivery_s = 0.0
        # An arena is memory for messages that every call reuses. Those in `scratch` are never sent.
        self.send_arena = Arena(Outgoing)
        self.recv_arena = Arena(Inbox)
        self.scratch = Arena(Message)
        # Each of these receives the first header or message that a peer sends in a call.
        self.openings: defaultdict[int, OpeningBuffer] = defaultdict(OpeningBuffer)  # by peer
        self.waiters = Waiters(group)  # a thread for each peer, which waits in gloo in the caller's place
        self.watchdog = get_watchdog(group)
        self._spreader = get_spreader(group)  # None unless a peer is distant
        self._kept: dict[int, list[object]] = {}  # by call: buffers that gloo may still read or write
        self._is_distant = is_distant
        self._channels: dict[int, tuple[Wire, Worker]] = {}
        # Uncompressed reductions (`ExactReduction`) are numbered, and have a thread for each phase.
        self.exact_calls = count()
        self.reducer = Worker("dance-reducer")
        self.collector = Worker("dance-collector")

    @property
    def is_distant(self) -> bool:
        """Whether round trips are long; the same at all ranks."""
        if self._is_distant is None:
            self._is_distant = self.world > 1 and agree_on_distance(self._live_group())
        return self._is_distant

    @is_distant.setter
    def is_distant(self, is_distant: bool) -> None:
        self._is_distant = is_distant

    def update_timeout(self, timeout_s: float | None) -> None:
        """Sets the timeout of the next call; None is that of the group, which a program may have changed."""
        self._timeout = get_timeout(self._live_group(), timeout_s)

    def channel(self, call_number: int) -> tuple[Wire, Worker]:
        """Returns memory and a thread for a call that runs beside others, over the same connections."""
        index = call_number % CHANNELS
        if index not in self._channels:
            wire = Wire(self._live_group(), is_distant=self.is_distant)
            wire.deliveries = self.deliveries
            self._channels[index] = wire, Worker(f"dance-channel-{index}")
        return self._channels[index]

    def _live_group(self) -> dist.ProcessGroup:
        group = self._group()
        if group is None:
            raise PeerError("collective: the process group is gone; destroy it only after all calls are done")
        return group

    def post(self, direction: str, buffer: torch.Tensor, peer: int, tag: int) -> dist.Work:
        """Starts to "send" ``buffer`` to ``peer`` or to "recv" it from there; returns gloo's work."""
        group = self._live_group()
        start = group.send if direction == "send" else group.recv
        try:
            self.watchdog.watch(peer)
            if self._spreader is not None:
                return self._spreader.post(group, direction, buffer, peer, tag)
            return start([buffer], peer, tag)
        except RuntimeError as error:
            raise self._disconnect(f"rank {peer}", error) from error

    def wait_for_message(
        self, work: dist.Work, collective: str, operation: str, peer: int, timeout: timedelta | None = None
    ) -> None:
        """Waits for ``work``; PeerError after a timeout or a lost peer, which make the group unusable.

        By default the call's whole timeout applies: as in gloo, that bounds each message and not the call.
        """
        try:
            (self._spreader or self.watchdog).wait(work, peer, timeout or self._timeout)
        except RuntimeError as error:
            raise self._disconnect(f"{collective}: {operation} rank {peer}", error) from error

    def fail_as_ended(self, collective: str) -> PeerError:
        """Returns the error of a call whose group was destroyed while threads waited in gloo."""
        return self.fail(collective, RuntimeError("the process group has ended"))

    def fail(self, operation: str, error: BaseException) -> PeerError:
        """Marks the group as unusable because of ``error``; returns the error to raise."""
        if self.broken is None:
            message = describe_failure(operation, error)
            message += describe_lost_peers("rank", self.watchdog.list_lost_peers())
            causes = guess_causes(error)
            if causes:
                message += f"; {causes}"
            self.broken = self.broken or message  # another thread may have failed meanwhile
        return LostPeerError(self.broken)

    def _disconnect(self, operation: str, error: RuntimeError) -> PeerError:
        """Like `fail`, and also fails the other ranks, which may wait for this one and not the lost one."""
        failure = self.fail(operation, error)
        self.watchdog.disconnect()
        if self._spreader is not None:
            self._spreader.close()
        return failure

    def keep_forever(self, number: int, resources: Sequence[object]) -> None:
        """Keeps the works and buffers of the failed call ``number`` forever, because gloo may still use them.

        Later calls get new memory. After 16 such calls the group is unusable.
        """
        self.recv_arena.forget()
        self.openings = defaultdict(OpeningBuffer)
        self._kept.setdefault(number, []).extend(resources)
        if len(self._kept) >= _MAX_KEPT_CALLS and self.broken is None:
            self.broken = (
                f"{len(self._kept)} calls were refused, here or by a peer, and their memory cannot be used "
                "again; the process group is now unusable; do all ranks use the same codecs and sizes?"
            )

    def close(self) -> None:
        self.waiters.close()
        self.reducer.close()
        self.collector.close()
        for wire, worker in self._channels.values():
            wire.close()
            worker.close()
