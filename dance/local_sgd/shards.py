"""Models that are sharded within a site, by FSDP2 or tensor parallelism."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch.distributed as dist

from dance.local_sgd.model import TrackedModel


def check_shards(model: TrackedModel, group: dist.ProcessGroup | None) -> None:
    """Raises ValueError if ranks of ``group`` hold different shards of a parameter."""
    peers = {*dist.get_process_group_ranks(group or dist.group.WORLD)} - {dist.get_rank()}
    for mesh in {each.device_mesh for each in model.trained.values() if hasattr(each, "device_mesh")}:
        if not peers.isdisjoint(mesh.mesh.flatten().tolist()):
            raise ValueError(
                "local_sgd: the model is sharded over ranks of the group; shard it within each site, as "
                "by fully_shard(model, mesh=mesh['within']), and leave hierarchical=True"
            )


def by_sharding(model: TrackedModel, names: Iterable[str]) -> Iterable[list[str]]:
    """Returns ``names`` in sets that are replicated over the same ranks, as under tensor parallelism."""
    sets: dict[Any, list[str]] = {}
    for name in names:
        each = model.trained[name]
        copies = (place.is_replicate() for place in getattr(each, "placements", ()))
        sets.setdefault((getattr(each, "device_mesh", None), *copies), []).append(name)
    return sets.values()
