"""`Hierarchy`: which ranks of a group share a site, and the process groups within and between sites.

A site is a set of ranks with fast links, usually one machine. Lane j joins the j-th ranks of all sites. There
are as many lanes as the largest site has ranks, so ranks of a smaller site serve several, one after another.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from dance.distributed.group import group_and_state
from dance.distributed.lifetime import may_end
from dance.distributed.settings_check import gather_over
from dance.distributed.torch_internals import new_group, store_of, timeout_of

Sites: TypeAlias = tuple[tuple[int, ...], ...]
"""The global ranks of each site."""
GroupLike: TypeAlias = "dist.ProcessGroup | DeviceMesh | Sequence[Sequence[int]] | SitesOver | None"

# By process group: its hierarchy for given sites, and under None for those of torchrun.
_HIERARCHIES: WeakKeyDictionary[Any, dict[Sites | None, Hierarchy | None]] = WeakKeyDictionary()
# The groups of meshes, by their ranks and backends; dropped together with the default group.
_GROUPS: WeakKeyDictionary[Any, dict[tuple[Any, ...], dist.ProcessGroup]] = WeakKeyDictionary()


@dataclass(frozen=True)
class SitesOver:
    """Sites whose groups get the backends and timeout of ``like``; without ``sites``, that group."""

    sites: Sites | None
    like: dist.ProcessGroup | None


class Hierarchy:
    """The sites of ``group`` as this rank sees them; all ranks of the group create it together.

    Attributes:
        sites: The group ranks of each site; this rank is ``sites[site][index]``.
        within: The process group of this rank's site.
        lanes: The process groups of the lanes that this rank serves, whose ranks are the numbers of sites.
        state: Replaces the group's state in two-level calls, with a site as one rank.
        in_call: Whether a call has begun that the site's ranks have not finished together.
    """

    def __init__(self, group: dist.ProcessGroup, sites: Sites) -> None:
        self.sites = [[dist.get_group_rank(group, rank) for rank in each] for each in sites]
        self.site, self.index = self.place(group.rank())
        self.world, self.size, self.num_lanes = group.size(), len(sites[self.site]), max(map(len, sites))
        self.within = _subgroup(group, sites[self.site], f"{group.group_name} {sites} within")
        self.lanes = {
            lane: _subgroup(
                group, [each[lane % len(each)] for each in sites], f"{group.group_name} {sites} {lane}"
            )
            for lane in range(self.index, self.num_lanes, self.size)
        }
        # torch names use_local_synchronization groups by a rank's group count, so keep those counts equal.
        for spare in range(len(self.lanes), -(-self.num_lanes // min(map(len, sites)))):
            _subgroup(group, [dist.get_rank()], f"{group.group_name} {sites} spare {spare}")
        self.state = group_and_state(group)[1].for_sites(self.site, len(sites))
        self.in_call = False

    def place(self, rank: int) -> tuple[int, int]:
        """Returns the site of a group rank, and its index there."""
        return next((site, each.index(rank)) for site, each in enumerate(self.sites) if rank in each)

    def shares(self, collective: str, source: int | None = None) -> tuple[int, int]:
        """Returns (k, n): this rank sends k / n times its input to other sites."""
        if source is not None:  # only the lane of the source crosses between sites
            return int(self.place(source)[1] in self.lanes), 1
        return len(self.lanes), 1 if collective == "all_gather" else self.num_lanes


def sites_of(group: GroupLike) -> Sites | None:
    """Returns the rows of a 2-D mesh or of a list of lists; None for anything else."""
    if isinstance(group, SitesOver):
        return group.sites
    if hasattr(group, "tolist"):
        raise ValueError(
            f"dance.distributed: expected as group lists of ranks, got the array {group}; pass group.tolist()"
        )
    rows: Any = group.mesh.tolist() if isinstance(group, DeviceMesh) and group.ndim > 1 else group
    if not isinstance(rows, (list, tuple)):
        return None
    ranks = [rank for row in rows for rank in (row if isinstance(row, (list, tuple, range)) else [None])]
    if not (rows and all(rows) and all(type(each) is int for each in ranks) and len({*ranks}) == len(ranks)):
        raise ValueError(
            "dance.distributed: expected as group a 2-D DeviceMesh or lists of distinct ranks, one row for "
            f"each site, got {rows}; of a larger mesh pass two dimensions: mesh['replicate', 'shard']"
        )
    return tuple(map(tuple, rows))


def process_group(group: GroupLike) -> dist.ProcessGroup | None:
    """Returns the process group of all ranks of ``group``; those of a mesh are in the order of its rows."""
    if group is None or isinstance(group, dist.ProcessGroup):
        return group
    sites = sites_of(group)
    like: Any = group if sites is None else None  # other values are rejected where they are used
    if isinstance(group, (DeviceMesh, SitesOver)):
        like = group.get_group(0) if isinstance(group, DeviceMesh) else group.like
    if sites is None:
        return like  # type: ignore[no-any-return]
    ranks, (world, _) = sum(sites, ()), group_and_state(None)
    backends = dist.get_backend_config(like)
    if ranks == tuple(range(world.size())) and backends == dist.get_backend_config(world):
        return None
    if world.rank() not in ranks or not all(0 <= rank < world.size() for rank in ranks):
        raise ValueError(
            f"dance.distributed: expected sites of ranks below {world.size()}, with this rank "
            f"{world.rank()} among them, got {sites}; call it in members only"
        )
    known = _GROUPS.setdefault(world, {})
    if (ranks, backends) not in known:
        known[ranks, backends] = _subgroup(like or world, ranks, backends)
    return known[ranks, backends]


def hierarchy_of(group: GroupLike, device: torch.device) -> Hierarchy | None:
    """Returns the hierarchy of a mesh, or of the machines that torchrun started a group on.

    None for a single machine, and for one rank on each. The first call for a group is a collective on
    ``device``.
    """
    sites = sites_of(group)
    if sites is None and not _may_have_sites():
        return None
    of, _ = group_and_state(process_group(group))
    known = _HIERARCHIES.setdefault(of, {})
    if sites not in known:
        found = sites or _machines(of, device)
        known[sites] = known.get(found) or Hierarchy(of, found) if found else None
        known[found] = known[sites]
    return known[sites]


def place_between_sites(
    group: GroupLike, device: torch.device, sites: Sites | None = None
) -> tuple[int, int, range, int] | None:
    """Returns this rank's site, the number of sites, the lanes that it serves and the number of all lanes.

    None if calls in ``group``, or in its ``sites``, have a single level.
    """
    levels = hierarchy_of(group if sites is None else SitesOver(sites, process_group(group)), device)
    if levels is None:
        return None
    return (
        levels.site,
        len(levels.sites),
        range(levels.index, levels.num_lanes, levels.size),
        levels.num_lanes,
    )


def hierarchies(group: dist.ProcessGroup) -> set[Hierarchy]:
    """Returns the hierarchies that calls have made of ``group``."""
    return {each for each in _HIERARCHIES.get(group, {}).values() if each is not None}


def _may_have_sites() -> bool:
    """Returns False if torchrun's variables rule out sites; the same at all ranks, without a message."""
    local = os.environ.get("LOCAL_WORLD_SIZE")
    if local is None or not dist.is_initialized():
        return False
    return str(dist.get_world_size()) not in (local, os.environ.get("GROUP_WORLD_SIZE"))


def _machines(group: dist.ProcessGroup, device: torch.device) -> Sites | None:
    if group.size() < 3 or may_end(group):
        return None
    rank = dist.get_rank()
    first = rank - int(os.environ.get("LOCAL_RANK", rank % int(os.environ["LOCAL_WORLD_SIZE"])))
    own = torch.tensor([int(os.environ.get("GROUP_RANK", first))], dtype=torch.int64, device="cpu")
    gather = gather_over(group, device)
    found: dict[int, tuple[int, ...]] = {}
    for rank, (machine,) in zip(dist.get_process_group_ranks(group), gather(own).tolist(), strict=True):
        found[machine] = (*found.get(machine, ()), rank)
    return tuple(found.values()) if 1 < len(found) < group.size() else None


def _subgroup(parent: dist.ProcessGroup, ranks: Sequence[int], purpose: str) -> dist.ProcessGroup:
    """Returns a group of ``ranks``, in their order, with the backends and timeout of ``parent``.

    Only these ranks call it. torch's new_group needs all processes, or else names groups by a process's group
    count, which differs between sites of unequal size.
    """
    name = "dance-" + hashlib.sha256(f"{purpose} {[*ranks]}".encode()).hexdigest()[:24]
    return new_group(
        name,
        {each: k for k, each in enumerate(ranks)},
        backend=dist.get_backend(parent),
        store=store_of(),
        timeout=timeout_of(parent),
        members=ranks,
        device_id=parent.bound_device_id,
    )
