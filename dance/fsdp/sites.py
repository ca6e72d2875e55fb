"""Turns a model under HSDP into one that is sharded within each replica, for local SGD between them."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from dance.fsdp.message import find_gradient_messages


def separate_replicas(module: torch.nn.Module) -> None:
    """Moves the parameters of ``module`` from a 2-D mesh to the row of this rank; nothing is sent.

    FSDP then reduces gradients only within that row. Call it before the optimizer has any state. FSDP has no
    public way to change a mesh, so this sets what `fully_shard` derives from it (torch 2.9 to 2.13).
    """
    from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo  # private, and slow to import

    row_infos: dict[DeviceMesh, FSDPMeshInfo] = {}
    for message in find_gradient_messages(module):  # one for each of FSDP's parameter groups
        mesh = message.param_group.mesh_info.mesh
        if mesh.ndim == 1:
            continue
        if mesh not in row_infos:
            row_infos[mesh] = FSDPMeshInfo(_get_row(mesh), shard_mesh_dim=0)
        _move_to_row(message.param_group, row_infos[mesh])


def _get_row(mesh: DeviceMesh) -> DeviceMesh:
    """Returns the 1-D mesh of this rank's replica, given a mesh of shape (replicas, shards)."""
    if mesh.mesh_dim_names:
        return mesh[mesh.mesh_dim_names[1]]
    return DeviceMesh.from_group(mesh.get_group(1), mesh.device_type)


def _move_to_row(param_group: Any, row_info: Any) -> None:
    """Gives an FSDPParamGroup and its parameters the FSDPMeshInfo ``row_info``."""
    from torch.distributed.tensor._dtensor_spec import DTensorSpec  # private, and slow to import

    old_info = param_group.mesh_info
    for record in (param_group, *param_group.fsdp_params):
        if record.post_forward_mesh_info == old_info:
            record.post_forward_mesh_info = row_info
        record.mesh_info = row_info
    for fsdp_param in param_group.fsdp_params:
        old_spec = fsdp_param._sharding_spec
        placements = old_spec.placements[1:]  # without the dimension of the replicas
        fsdp_param._spmd_mesh = row_info.mesh
        fsdp_param._spmd_placements = placements
        fsdp_param._sharding_spec = DTensorSpec(row_info.mesh, placements, tensor_meta=old_spec.tensor_meta)
        fsdp_param.sharded_param._spec = fsdp_param._sharding_spec
