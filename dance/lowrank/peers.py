"""`Peers`: how the low-rank method reaches the ranks that it averages with."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist

from dance.distributed.engine.request import Request
from dance.distributed.groups.meters import GroupLink
from dance.distributed.groups.settings_check import uses_nccl
from dance.distributed.groups.twins import find_gloo_twin
from dance.distributed.transports.hierarchy import Sites, SitesOver, open_communicators
from dance.distributed.work import Work
from dance.lowrank.settings import may_be_late


@dataclass(frozen=True, kw_only=True)
class Peers:
    """A group of ``world`` ranks.

    Attributes:
        submit: Starts an asynchronous collective among them.
        link: Over which it arrives; None if nothing is sent.
        hierarchical, seed: As in `dance.distributed.all_reduce`.
        count: Gets each call that has ended, and the bytes that uncompressed gradients would have taken.
        late: The same ranks in another group, if that carries the late parts.
        can_overlap: Whether late parts may still travel after their step.
    """

    world: int
    submit: Callable[[Request], Work]
    link: GroupLink | None
    hierarchical: bool
    seed: int
    count: Callable[[Work, int], None]
    late: Peers | None = None
    can_overlap: bool = True


def route_late_parts(
    make_peers: Callable[[dist.ProcessGroup], Peers],
    group: dist.ProcessGroup,
    codec: object,
    device: torch.device,
) -> Peers:
    """Returns the peers of ``group``. Beside NCCL, late parts take gloo, or else end with their step."""
    peers = make_peers(group)
    if not may_be_late(codec) or not uses_nccl(group, device):
        return peers
    twin = find_gloo_twin(group, device)
    if twin is None:
        return replace(peers, can_overlap=False)
    return replace(peers, late=make_peers(twin))


def connect_ahead(
    group: dist.ProcessGroup,
    codec: object,
    device: torch.device,
    *,
    hierarchical: bool,
    sites: Sites | None = None,
) -> None:
    """Connects the groups that steps need besides an NCCL ``group``. All its ranks call it."""
    if not uses_nccl(group, device):
        return
    if hierarchical:
        open_communicators(SitesOver(sites, group), device)
    if may_be_late(codec):
        find_gloo_twin(group, device)
