"""`Hierarchy`: which ranks of a group share a site, and the process groups within and between sites.

There are as many lanes as the largest site has ranks, so ranks of a smaller site serve several, one after
another.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from dance.base import slurm
from dance.distributed.devices.streams import refuse_capture
from dance.distributed.engine.group import get_group_and_state, get_state
from dance.distributed.groups.lifetime import is_interruptible, open_communicator
from dance.distributed.groups.settings_check import GroupGather
from dance.distributed.groups.torch_internals import get_store, get_timeout, new_group

type Sites = tuple[tuple[int, ...], ...]
"""The global ranks of each site."""
type GroupLike = "dist.ProcessGroup | DeviceMesh | Sequence[Sequence[int]] | SitesOver | None"

# By process group: its hierarchy for given sites, and under None for its machines.
_HIERARCHIES: WeakKeyDictionary[dist.ProcessGroup, dict[Sites | None, Hierarchy | None]] = WeakKeyDictionary()
# The groups of meshes, by their ranks and backends; dropped together with the default group.
_GROUPS: WeakKeyDictionary[dist.ProcessGroup, dict[tuple[tuple[int, ...], str], dist.ProcessGroup]] = (
    WeakKeyDictionary()
)


@dataclass(frozen=True)
class SitesOver:
    """Sites whose groups get the backends and timeout of ``like``; without ``sites``, that group."""

    sites: Sites | None
    like: dist.ProcessGroup | None


class SitePlace(NamedTuple):
    """A rank's site and the lanes that it serves."""

    site: int
    num_sites: int
    lanes: range
    num_lanes: int


class Hierarchy:
    """The sites of ``group`` as this rank sees them; all ranks of the group create it together.

    Attributes:
        sites: The group ranks of each site; this ``rank`` is ``sites[site][index]``.
        site_group: The process group of this rank's site.
        lanes: The process groups of the lanes that this rank serves, whose ranks are the numbers of sites.
        state: Replaces the group's state in two-level calls, with a site as one rank.
        in_call: Whether a call has begun that the site's ranks have not finished together.
    """

    def __init__(self, group: dist.ProcessGroup, sites: Sites) -> None:
        self.sites = [[dist.get_group_rank(group, rank) for rank in site] for site in sites]
        self.rank = group.rank()
        self.site, self.index = self.locate_rank(self.rank)
        self.world = group.size()
        site_sizes = [len(site) for site in sites]
        self.size = site_sizes[self.site]
        self.num_lanes = max(site_sizes)

        prefix = f"{group.group_name} {sites}"
        self.site_group = new_subgroup(group, sites[self.site], f"{prefix} within")
        self.lanes: dict[int, dist.ProcessGroup] = {}
        for lane in range(self.index, self.num_lanes, self.size):
            lane_ranks = [site[lane % len(site)] for site in sites]
            self.lanes[lane] = new_subgroup(group, lane_ranks, f"{prefix} {lane}")
        # torch names use_local_synchronization groups by a rank's group count, so keep those counts equal.
        max_lanes_per_rank = math.ceil(self.num_lanes / min(site_sizes))
        for spare in range(len(self.lanes), max_lanes_per_rank):
            new_subgroup(group, [dist.get_rank()], f"{prefix} spare {spare}")

        group_state = get_state(group)
        self.state = group_state.for_sites(self.site, len(sites))
        self.in_call = False

    def locate_rank(self, rank: int) -> tuple[int, int]:
        """Returns the site of a group rank, and its index there."""
        return next((site, ranks.index(rank)) for site, ranks in enumerate(self.sites) if rank in ranks)

    def count_shares(self, collective: str, source: int | None = None) -> tuple[int, int]:
        """Returns (k, n): this rank sends k / n times its input to other sites."""
        if source is not None:  # only the lane of the source crosses between sites
            _, source_lane = self.locate_rank(source)
            return int(source_lane in self.lanes), 1
        if collective == "all_gather":
            return len(self.lanes), 1
        return len(self.lanes), self.num_lanes


def parse_sites(group: GroupLike) -> Sites | None:
    """Returns the rows of a 2-D mesh or of a list of lists; None for anything else."""
    if isinstance(group, SitesOver):
        return group.sites
    if hasattr(group, "tolist"):
        raise ValueError(
            f"dance.distributed: expected as group lists of ranks, got the array {group}; pass group.tolist()"
        )
    rows: object = group.mesh.tolist() if isinstance(group, DeviceMesh) and group.ndim > 1 else group
    if not isinstance(rows, (list, tuple)):
        return None
    if not _are_rows_of_distinct_ranks(rows):
        raise ValueError(
            "dance.distributed: expected as group a 2-D DeviceMesh or lists of distinct ranks, one row for "
            f"each site, got {rows}; of a larger mesh pass two dimensions: mesh['replicate', 'shard']"
        )
    return tuple(map(tuple, rows))


def _are_rows_of_distinct_ranks(rows: Sequence[object]) -> bool:
    ranks: list[object] = []
    for row in rows:
        if not isinstance(row, (list, tuple, range)) or not row:
            return False
        ranks.extend(row)
    if not ranks or any(type(rank) is not int for rank in ranks):
        return False
    return len(set(ranks)) == len(ranks)


def process_group(group: GroupLike) -> dist.ProcessGroup | None:
    """Returns the process group of all ranks of ``group``; those of a mesh are in the order of its rows."""
    if group is None or isinstance(group, dist.ProcessGroup):
        return group
    sites = parse_sites(group)
    parent = None  # the group whose backends and timeout count
    if isinstance(group, DeviceMesh):
        parent = group.get_group(0)
    elif isinstance(group, SitesOver):
        parent = group.like
    elif sites is None:
        return cast("dist.ProcessGroup", group)  # it is invalid, and rejected where it is used
    if sites is None:
        return parent

    ranks = tuple(chain.from_iterable(sites))
    world, _ = get_group_and_state(None)
    backends = dist.get_backend_config(parent)
    if ranks == tuple(range(world.size())) and backends == dist.get_backend_config(world):
        return None  # stands for the default group
    if world.rank() not in ranks or not all(0 <= rank < world.size() for rank in ranks):
        raise ValueError(
            f"dance.distributed: expected sites of ranks below {world.size()}, with this rank "
            f"{world.rank()} among them, got {sites}; call it in members only"
        )
    cache = _GROUPS.setdefault(world, {})
    if (ranks, backends) not in cache:
        cache[ranks, backends] = new_subgroup(parent or world, ranks, backends)
    return cache[ranks, backends]


def get_hierarchy(group: GroupLike, device: torch.device) -> Hierarchy | None:
    """Returns the hierarchy of a mesh, or of the machines that torchrun or srun started a group on.

    None for a single machine, and for one rank on each. The first call for a group is a collective on
    ``device``.
    """
    requested_sites = parse_sites(group)
    if requested_sites is None and not _may_have_sites():
        return None
    flat_group, _ = get_group_and_state(process_group(group))
    cache = _HIERARCHIES.setdefault(flat_group, {})
    if requested_sites not in cache:
        refuse_capture(device)
        sites = requested_sites or _gather_machines(flat_group, device)
        if sites is not None and sites not in cache:
            cache[sites] = Hierarchy(flat_group, sites)
        cache[requested_sites] = cache.get(sites)
    return cache[requested_sites]


def find_site_place(group: GroupLike, device: torch.device) -> SitePlace | None:
    """Returns this rank's place; None if calls in ``group`` have a single level."""
    hierarchy = get_hierarchy(group, device)
    if hierarchy is None:
        return None
    lanes = range(hierarchy.index, hierarchy.num_lanes, hierarchy.size)
    return SitePlace(hierarchy.site, len(hierarchy.sites), lanes, hierarchy.num_lanes)


def open_communicators(group: GroupLike, device: torch.device) -> None:
    """Opens the NCCL communicators that calls in two levels will need. All ranks of ``group`` call it."""
    hierarchy = get_hierarchy(group, device)
    if hierarchy is not None:
        for subgroup in (process_group(group), hierarchy.site_group, *hierarchy.lanes.values()):
            open_communicator(subgroup, device)


def hierarchies(group: dist.ProcessGroup) -> set[Hierarchy]:
    """Returns the hierarchies that calls have made of ``group``."""
    return {hierarchy for hierarchy in _HIERARCHIES.get(group, {}).values() if hierarchy is not None}


def _may_have_sites() -> bool:
    """Returns False if the launcher's variables rule out sites; the same at all ranks, without a message."""
    if not dist.is_initialized():
        return False
    ranks_per_machine = os.environ.get("LOCAL_WORLD_SIZE")
    if ranks_per_machine is None:
        task = slurm.find_task(dist.get_world_size())
        if task is None:
            slurm.warn_of_unknown_machines()
            return False
        return 1 < task.num_machines < task.world_size
    num_machines = os.environ.get("GROUP_WORLD_SIZE")
    # Two levels need several machines, and more ranks than machines.
    return str(dist.get_world_size()) not in (ranks_per_machine, num_machines)


def _gather_machines(group: dist.ProcessGroup, device: torch.device) -> Sites | None:
    """Returns the ranks of each of the launcher's machines; None if two levels do not apply. A collective."""
    if group.size() < 3 or is_interruptible(group):  # the groups of fault-tolerant runs have one level
        return None
    gather = GroupGather(group, device)
    rows = gather(torch.tensor([_identify_machine()], dtype=torch.int64, device="cpu")).tolist()

    ranks_by_machine: dict[int, list[int]] = {}
    for peer, (peer_machine,) in zip(dist.get_process_group_ranks(group), rows, strict=True):
        ranks_by_machine.setdefault(peer_machine, []).append(peer)
    if len(ranks_by_machine) in (1, group.size()):
        return None
    return tuple(tuple(ranks) for ranks in ranks_by_machine.values())


def _identify_machine() -> int:
    """Returns a number that only the ranks of this machine have: torchrun's, or else their first rank."""
    if "GROUP_RANK" in os.environ and "LOCAL_WORLD_SIZE" in os.environ:
        return int(os.environ["GROUP_RANK"])
    task = slurm.find_task(dist.get_world_size())
    if task is not None:
        return task.machine_ranks[0]
    rank = dist.get_rank()
    return rank - int(os.environ.get("LOCAL_RANK", rank % int(os.environ["LOCAL_WORLD_SIZE"])))


def new_subgroup(
    parent: dist.ProcessGroup, ranks: Sequence[int], purpose: str, *, backend: str | None = None
) -> dist.ProcessGroup:
    """Returns a group of ``ranks``, in their order, like ``parent`` unless a ``backend`` is given.

    Only these ranks call it. torch's new_group needs all processes, or else names groups by a process's group
    count, which differs between sites of unequal size.
    """
    name = "dance-" + hashlib.sha256(f"{purpose} {list(ranks)}".encode()).hexdigest()[:24]
    return new_group(
        name,
        {global_rank: group_rank for group_rank, global_rank in enumerate(ranks)},
        backend=backend or dist.get_backend(parent),
        store=get_store(),
        timeout=get_timeout(parent),
        members=ranks,
        device_id=None if backend == "gloo" else parent.bound_device_id,
    )
