"""`Placement`: the process groups in which a rank of local SGD sends, and the bytes that it has sent."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
import torch.distributed as dist

from dance.distributed.groups.meters import GroupLink
from dance.distributed.groups.settings_check import GroupGather
from dance.distributed.transports.hierarchy import (
    GroupLike,
    Hierarchy,
    SitesOver,
    get_hierarchy,
    parse_sites,
    process_group,
)
from dance.local_sgd.model import TrackedModel


@dataclass(kw_only=True)
class Placement:
    """The place of a rank among the others. Ranks of a site train one model together or share fast links.

    Attributes:
        group: The ranks that average this rank's tensors.
        sites: The sites, if there are any.
        sharded: Whether each rank of a site holds a shard of the model.
        user_group: The caller's group: the script may use it too, and each of its ranks has a snapshot.
        all_on_gpus: Whether all ranks have said at the beginning that they encode on GPUs.
        raw_bytes: The bytes that the messages would have taken uncompressed.
        copied_nbytes: The part of ``bytes_sent`` that copied tensors from rank 0 at the beginning.
    """

    model: TrackedModel
    group: dist.ProcessGroup | None = None
    sites: GroupLike = None
    sharded: bool = False
    user_group: dist.ProcessGroup | None = None
    all_on_gpus: bool = False
    bytes_sent: int = 0
    raw_bytes: int = 0
    copied_nbytes: int = 0

    def divide(self, sites: GroupLike) -> None:
        """Divides the ranks into ``sites``, or else into machines, unless all or none share a site."""
        # The sites' groups get the backends and the timeout of the present group.
        sites_in_group = SitesOver(parse_sites(sites), self.group)
        levels = get_hierarchy(sites_in_group, self.model.device)
        if levels is None or not 1 < len(levels.sites) < levels.world:
            return
        self.sites = sites_in_group
        if self.sharded:
            self.group = levels.lanes[levels.index]  # the ranks that hold the same shard
        else:
            self.group = self.whole_group()

    def levels(self) -> Hierarchy | None:
        """Returns the groups of the sites and of their lanes; a lane has one rank of each site."""
        return None if self.sites is None else get_hierarchy(self.sites, self.model.device)

    def whole_group(self) -> dist.ProcessGroup | None:
        """Returns the group of all ranks that send together."""
        return self.group if self.sites is None else process_group(self.sites)

    def link(self) -> GroupLink:
        """Returns the link over which the messages arrive."""
        return GroupLink(self.whole_group())

    def num_senders(self) -> int:
        """Returns the number of sites, or else of ranks."""
        levels = self.levels()
        return dist.get_world_size(self.group) if levels is None else len(levels.sites)

    def count_learners(self, *, site_shares_model: bool) -> float:
        """Returns the number of models that train independently, for ``scale_lr``.

        If ``site_shares_model``, as under DDP or FSDP, it counts in sites of the size of this rank's.
        """
        levels = self.levels()
        ranks_per_batch = levels.size if levels is not None and site_shares_model else 1
        return dist.get_world_size(self.whole_group()) / ranks_per_batch

    def sent_fraction(self) -> float:
        """Returns the fraction of the model that the busiest rank sends."""
        levels = self.levels()
        if levels is None:
            return 1.0
        smallest_site = min(len(ranks) for ranks in levels.sites)
        return math.ceil(levels.num_lanes / smallest_site) / levels.num_lanes

    def describe_shard(self) -> str | None:
        """Returns the name of this rank's shard, if the model is sharded."""
        levels = self.levels()
        return f"{levels.index} of {levels.size}" if levels and self.sharded else None

    def max_over_ranks(self, value: float) -> float:
        """Returns the largest ``value`` of all ranks; all of them call it."""
        gather = GroupGather(self.whole_group(), self.model.device)
        values = gather(torch.tensor([value], dtype=torch.float64, device="cpu"))
        self.bytes_sent += gather.bytes_sent
        return float(values.max())
