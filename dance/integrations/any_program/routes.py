"""`Route`: what the ranks of a group have agreed on and measured, and the codec that follows from it."""

from __future__ import annotations

from collections.abc import Hashable
from functools import cache
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist

import dance
from dance.codecs import Codec
from dance.distributed.connections import watch_connections
from dance.distributed.group import group_and_state
from dance.distributed.request import CodecLike
from dance.distributed.settings_check import GroupGather, check_same, has_gloo, has_nccl
from dance.distributed.torch_internals import is_registered, store_of
from dance.integrations.any_program.link import FAST_MBPS, Probe, in_background
from dance.integrations.any_program.rules import LOSSLESS, Rules
from dance.policy import Auto

# Up to here `lossless` pays. From here to FAST_MBPS a policy times the calls of equal size at all ranks.
_PAYS_MBPS = 1500.0
_MOST_LEFT = 4096  # signatures that a route remembers
PROBED_MBPS: list[float] = []  # of all links; they are reported after their groups have ended
_ROUTES: WeakKeyDictionary[dist.ProcessGroup, Route] = WeakKeyDictionary()


class Route:
    """The state of one group, which it does not keep alive."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.state = group_and_state(group)[1]
        self._rates_mbps: dict[int | None, float] = {}  # of the link to a rank; None: the slowest of all
        self._policy = Auto(max_error=0.0)
        self._agreed: WeakSet[Rules] = WeakSet()
        self._met: set[int] = set()
        self._probed: set[int] = set()
        self.left: dict[Hashable, tuple[str, int]] = {}

    def leave(self, signature: Hashable, kind: str, raw_bytes: int) -> None:
        """Remembers that collectives with this ``signature`` go to torch, and how they are counted."""
        if len(self.left) >= _MOST_LEFT:
            self.left.clear()
        self.left[signature] = kind, raw_bytes

    def agree(self, group: dist.ProcessGroup, rules: Rules, device: torch.device) -> None:
        """Raises ValueError at all ranks if their rules differ; it communicates once for each ``rules``."""
        if rules not in self._agreed:
            check_same("compress_all", rules.in_words(), group, device)
            self._agreed.add(rules)

    def for_collective(
        self, group: dist.ProcessGroup, rules: Rules, kind: str, device: torch.device, *, is_even: bool
    ) -> CodecLike:
        """Returns the codec or the policy of a call, or None to leave it to torch; all ranks call it."""
        codec = rules.codecs[kind]
        if device.type == "cuda":  # `lossless`, and any codec without its kernels, would need the host
            return codec if codec not in (None, LOSSLESS) and self.state.route(device)[0] == device else None
        if codec != LOSSLESS or rules.always:
            return codec
        rate_mbps = self._rates_mbps.get(None) or self._measure(group)
        if rate_mbps < _PAYS_MBPS:
            return codec
        return self._policy if is_even and rate_mbps < FAST_MBPS else None

    def _measure(self, group: dist.ProcessGroup) -> float:
        """Returns the rate of the slowest link in the ring of all ranks."""
        rank, world = self.state.rank, self.state.world
        self.state.worker.drain()
        answering = in_background(Probe(group, (rank - 1) % world, in_ring=True).answer)
        own = torch.tensor(
            [Probe(group, (rank + 1) % world, in_ring=True).measure()], dtype=torch.float64, device="cpu"
        )
        answering.join()
        rate_mbps = GroupGather(group, own.device)(own).min().item()
        self._policy.believe(rate_mbps=rate_mbps)
        return self._note(None, rate_mbps)

    def _note(self, peer: int | None, rate_mbps: float) -> float:
        self._rates_mbps[peer] = rate_mbps
        PROBED_MBPS.append(rate_mbps)
        return rate_mbps

    def for_message(
        self, group: dist.ProcessGroup, rules: Rules, peer: int | None, device: torch.device
    ) -> Codec | None:
        """Returns the codec of a message to or from ``peer``, or None to leave it to torch."""
        codec, text = rules.codecs["pairs"], rules.in_words()["pairs"]
        if device.type == "cuda" and codec == LOSSLESS:
            codec = None
        elif device.type == "cuda" and codec is not None and not _has_kernels():
            codec, text = None, f"{text} without CUDA kernels"
        if peer is not None and peer not in self._met:
            self._meet(group, peer, text)
        return codec

    def _meet(self, group: dist.ProcessGroup, peer: int, own: str) -> None:
        """Compares the rules of two ranks before their first message, without waiting for ``peer``.

        The first leaves its rule in the group's store, and the second raises ValueError if it differs.
        """
        rank, store = self.state.rank, store_of(group)
        key = f"dance/pairs/{min(rank, peer)}/{max(rank, peer)}"
        first, other = store.compare_set(key, "", f"{rank} {own}").decode().split(maxsplit=1)
        if int(first) == peer:
            store.delete_key(key)  # a later group may have the same name
        self._met.add(peer)
        if other != own:
            raise other_pairs(own, rank, other, peer)

    def probe(self, group: dist.ProcessGroup, peer: int) -> bool:
        """Begins to measure the link to ``peer``, once; returns whether that rank must be told to answer."""
        if peer in self._probed:
            return False
        probe = Probe(group, peer)
        self._probed.add(peer)
        in_background(lambda: self._note(peer, probe.measure()))
        return True

    def pays(self, peer: int) -> bool:
        """Returns whether `lossless` pays on the link to ``peer``, or may do so."""
        return self._rates_mbps.get(peer, 0.0) < _PAYS_MBPS


@cache
def _has_kernels() -> bool:
    return bool(dance.info()["cuda_available"])


def other_pairs(own: object, rank: int, other: object, peer: int) -> ValueError:
    """Returns the error for two ranks with different codecs for their messages."""
    return ValueError(
        f"compress_all: ranks differ in pairs: {own} at rank {rank}, {other} at rank {peer}; pass the same "
        "at all ranks"
    )


def route_of(group: dist.ProcessGroup, device: torch.device) -> Route | None:
    """Returns the route of ``group``; None unless gloo moves CPU tensors, or NCCL those of a GPU."""
    if group.size() == 1 or not is_registered(group):
        return None
    watch_connections(group)
    if not (has_gloo(group) if device.type == "cpu" else device.type == "cuda" and has_nccl(group)):
        return None
    if group not in _ROUTES:
        _ROUTES[group] = Route(group)
    return _ROUTES[group]


def left_before(group: dist.ProcessGroup, signature: Hashable) -> tuple[str, int] | None:
    """Returns what `Route.leave` was told of such a collective, which saves deciding again."""
    route = _ROUTES.get(group)
    return None if route is None else route.left.get(signature)


def drain(group: dist.ProcessGroup) -> None:
    """Waits for the compressed calls that ``group`` has started on the host."""
    if (route := _ROUTES.get(group)) is not None:
        route.state.worker.drain()
