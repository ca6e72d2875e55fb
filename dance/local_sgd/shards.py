"""Models that are sharded within a site, by FSDP2 or tensor parallelism."""

from __future__ import annotations

from collections.abc import Iterable

import torch.distributed as dist

from dance.local_sgd.model import TrackedModel


def check_shards(model: TrackedModel, group: dist.ProcessGroup | None) -> None:
    """Raises ValueError if ranks of ``group`` hold different shards of a parameter."""
    peers = set(dist.get_process_group_ranks(group or dist.group.WORLD)) - {dist.get_rank()}
    meshes = {param.device_mesh for param in model.trained.values() if hasattr(param, "device_mesh")}
    for mesh in meshes:
        if not peers.isdisjoint(mesh.mesh.flatten().tolist()):
            raise ValueError(
                "local_sgd: the model is sharded over ranks of the group; shard it within each site, as "
                "by fully_shard(model, mesh=mesh['within']), and leave hierarchical=True"
            )


def check_optimizer(optimizer: object) -> None:
    """Raises ValueError if ``optimizer`` is sharded over all ranks, as by ZeRO."""
    if not hasattr(optimizer, "consolidate_state_dict") or not dist.is_initialized():
        return
    world = dist.get_world_size()
    if 1 < world <= getattr(optimizer, "world_size", world):
        raise ValueError(
            f"local_sgd: {type(optimizer).__name__} would train each weight on one rank's data, and send all "
            "weights in every step; use the optimizer that it wraps"
        )


def group_by_sharding(model: TrackedModel, names: Iterable[str]) -> Iterable[list[str]]:
    """Groups the parameters ``names`` by their mesh, and by the dimensions of it that replicate them.

    Under tensor parallelism, for example, some parameters are sharded and others replicated.
    """
    names_by_layout: dict[object, list[str]] = {}
    for name in names:
        param = model.trained[name]
        mesh = getattr(param, "device_mesh", None)
        is_replicated = tuple(placement.is_replicate() for placement in getattr(param, "placements", ()))
        names_by_layout.setdefault((mesh, is_replicated), []).append(name)
    return names_by_layout.values()
