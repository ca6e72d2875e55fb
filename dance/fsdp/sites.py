"""Turns a model under HSDP into one that is sharded within each replica, for local SGD between them."""

from __future__ import annotations

from typing import Any

import torch

from dance.fsdp.message import messages_of


def separate_replicas(module: torch.nn.Module) -> None:
    """Moves the parameters of ``module`` from a 2-D mesh to the row of this rank; nothing is sent.

    FSDP then reduces gradients only within that row. Call it before the optimizer has any state. FSDP has no
    public way to change a mesh, so this sets what `fully_shard` derives from it (torch 2.9 to 2.13).
    """
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo
    from torch.distributed.tensor._dtensor_spec import DTensorSpec

    rows: dict[Any, Any] = {}
    for message in messages_of(module):
        group = message.param_group
        whole, mesh = group.mesh_info, group.mesh_info.mesh
        if mesh.ndim == 1:
            continue
        if mesh not in rows:
            names = mesh.mesh_dim_names
            row = mesh[names[1]] if names else DeviceMesh.from_group(mesh.get_group(1), mesh.device_type)
            rows[mesh] = FSDPMeshInfo(row, shard_mesh_dim=0)
        within = rows[mesh]
        for each in (group, *group.fsdp_params):
            if each.post_forward_mesh_info == whole:
                each.post_forward_mesh_info = within
            each.mesh_info = within
        for each in group.fsdp_params:
            spec = each._sharding_spec
            each._spmd_mesh, each._spmd_placements = within.mesh, spec.placements[1:]
            each._sharding_spec = DTensorSpec(within.mesh, spec.placements[1:], tensor_meta=spec.tensor_meta)
            each.sharded_param._spec = each._sharding_spec
