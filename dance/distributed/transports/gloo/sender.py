"""`Sender`: sends the messages of one call without waiting. `call` describes the protocol.

The flags in a header tell peers that an input was not finite or that a packet was refused. *Framing* is the
bytes that are sent around the packets.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs.base import HEADER_NBYTES
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.groups.connections import estimate_path
from dance.distributed.transports.gloo.checker import Checker
from dance.distributed.transports.gloo.identity import CallIdentity, find_header_tag
from dance.distributed.transports.gloo.messages import EMPTY_LAYOUT, MARK_NBYTES, WHOLE_NBYTES, Outgoing
from dance.distributed.transports.gloo.wire import SEND_FRAMING_NBYTES, Wire
from dance.errors import PeerError

_ANNOUNCE_EVERY = 17  # calls, so that the link is still measured; a prime, so that each call gets its turn
_SLOW_DELIVERY_S = 0.002  # beside this, the round trip of an announcement between near machines costs little


class Sender:
    """The sends of one call. Receiving threads call only `release`.

    ``announced_at_s`` is, for each target, when this rank announced its first payload.
    """

    def __init__(
        self,
        wire: Wire,
        identity: CallIdentity,
        checker: Checker,
        stats: CallStats,
        *,
        always_announces: bool,
    ) -> None:
        self._wire = wire
        self._identity = identity
        self._checker = checker
        self._stats = stats
        self._always_announces = always_announces or must_announce(wire, identity.number)
        self._lock = threading.Lock()
        self._errors: list[PeerError] = []
        self.announced_at_s: dict[int, float] = {}
        self.begin_window()

    def begin_window(self) -> None:
        self._wire.send_arena.reset()
        self._works: dict[int, list[dist.Work]] = {}  # by target
        self._announced: set[tuple[int, int]] = set()  # phase and target
        self._held_back: dict[int, list[tuple[torch.Tensor, int]]] = {}  # by target: data and tag

    def send(
        self, message: Outgoing, targets: Sequence[int], phase: int, index: int, *, is_only: bool = False
    ) -> None:
        """Sends ``message``, with the flags set so far, to ``targets``.

        ``index`` is its position in ``phase``. ``is_only`` says that the targets get no other message in the
        first phase.
        """
        data = self._finalize(message)
        num_bytes = data.numel()
        is_complete = data is message.buffer or not message.layout.is_fixed
        can_go_whole = is_only and is_complete and message.layout.nbytes <= WHOLE_NBYTES
        goes_whole = can_go_whole and message.was_sent and not self._always_announces
        message.was_sent = True
        for target in targets:
            if goes_whole:
                # A mark in front tells the receiver that this is more than a header.
                self._post(message.mark_whole(num_bytes), target, find_header_tag(self._identity.number, 0))
                self._stats.framing_bytes += MARK_NBYTES
            elif (phase, target) in self._announced:
                self._post_or_hold(data, target, self._identity.payload_tag(phase, index, is_announced=False))
            else:
                header, rest = message.split(data)
                self._announce(header, rest, target, phase)
            self._stats.bytes_sent += num_bytes

    def send_empty_header(self, targets: Sequence[int], number: int) -> None:
        """Tells ``targets``, which get no data in the first phase, this rank's call and ``number``."""
        message = self._wire.send_arena.take(EMPTY_LAYOUT)
        message.packets[0].seed = number  # the header's field for the seed carries it
        header = self._finalize(message)
        for target in targets:
            self._announced.add((0, target))
            self._post(header, target, find_header_tag(self._identity.number, 0))
            self._stats.bytes_sent += HEADER_NBYTES

    def hold_back(self, target: int) -> None:
        """Delays the payloads to ``target`` until `release`, when the receives from it have been posted.

        Two ranks share one connection. Behind a payload gloo's notice of a posted receive would be late, and
        the peer could send only after that payload: half duplex.
        """
        self._held_back[target] = []

    def release(self, target: int) -> None:
        """Sends the payloads that `hold_back` has delayed."""
        with self._lock:  # so that later messages cannot overtake them
            for data, tag in self._held_back.pop(target, ()):
                self._post(data, target, tag)

    def wait_for_all(self) -> None:
        """Waits until the window is sent; raises PeerError if a target is lost."""
        # A peer that is in another call, or has refused a packet, may never receive what it was sent.
        deaf_peers = self._checker.mismatched_peers | self._checker.refusing_peers
        targets = self._works.keys() - deaf_peers
        if self._wire.waiters.is_interruptible:
            # The group may be destroyed meanwhile, which can leave a wait stuck in gloo. So another thread
            # waits, and ``run`` returns False in that case.
            tasks = {min(targets): partial(self._wait_for_targets, targets)} if targets else {}
            if not self._wire.waiters.run(tasks):
                raise self._wire.fail_as_ended(self._identity.collective)
        else:
            self._wait_for_targets(targets)
        if self._errors:
            raise self._errors[0]
        if len(targets) < len(self._works):
            self.abandon()
        for works in self._works.values():
            self._stats.framing_bytes += SEND_FRAMING_NBYTES * len(works)

    def abandon(self) -> None:
        """Gives up the unfinished sends, but keeps them and their memory alive: gloo may still read it."""
        self._wire.keep_forever(self._identity.number, [self._works, *self._wire.send_arena.abandon()])

    def _finalize(self, message: Outgoing) -> torch.Tensor:
        """Writes the headers of ``message``, and returns its bytes."""
        start_s = time.perf_counter()
        data = message.finalize(self._wire.rank, self._identity.bits | self._checker.flags)
        seconds = time.perf_counter() - start_s
        self._stats.encode_s += seconds
        self._stats.check_s += seconds
        return data

    def _announce(self, header: torch.Tensor, rest: torch.Tensor, target: int, phase: int) -> None:
        """Sends the header alone, and then the rest of its message."""
        self._announced.add((phase, target))
        if phase == 0:
            self.announced_at_s[target] = time.monotonic()
        self._post(header, target, find_header_tag(self._identity.number, phase))
        # In these cases the target posts a receive for the rest even if that is empty.
        is_receive_posted = phase > 0 or self._identity.is_eager
        if is_receive_posted or rest.numel():
            self._post_or_hold(rest, target, self._identity.payload_tag(phase, 0, is_announced=True))

    def _post_or_hold(self, data: torch.Tensor, target: int, tag: int) -> None:
        with self._lock:
            if target in self._held_back:
                self._held_back[target].append((data, tag))
                return
        self._post(data, target, tag)

    def _post(self, data: torch.Tensor, target: int, tag: int) -> None:
        work = self._wire.post("send", data, target, tag)
        self._works.setdefault(target, []).append(work)

    def _wait_for_targets(self, targets: Iterable[int]) -> None:
        for target in targets:
            self._wait_for_target(target)

    def _wait_for_target(self, target: int) -> None:
        try:
            for work in self._works[target]:
                self._wire.wait_for_message(work, self._identity.collective, "message to", target)
        except PeerError as error:
            self._errors.append(error)


def must_announce(wire: Wire, number: int) -> bool:
    """Returns whether call ``number`` must measure the link, even with a repeated small message."""
    return number % _ANNOUNCE_EVERY == 0 or is_link_slow(wire)


def is_link_slow(wire: Wire) -> bool:
    """Returns whether the last payload took long, and not only because one machine was busy."""
    return wire.last_delivery_s >= _SLOW_DELIVERY_S and estimate_path(group=None) is not None
