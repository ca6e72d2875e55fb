"""Models under FSDP2 in a trainer: their model groups, and checkpoints where the trainer did not shard them.

Local SGD treats each model group as a site.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeGuard

import torch
import torch.distributed as dist

from dance.distributed.engine.bypass import bypass
from dance.fsdp.message import find_gradient_messages
from dance.fsdp.replicas import get_replica_group
from dance.fsdp.sites import separate_replicas
from dance.integrations.options import RECOMMENDED, RECOMMENDED_FOR_REPLICAS
from dance.integrations.patching import ANY_PROGRAM
from dance.synchronous.training_state import list_params

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor

WITHIN_SITES = (
    "shard the model within each site, as with ParallelismConfig(dp_replicate_size=SITES, "
    "dp_shard_size=RANKS_OF_A_SITE), or leave every out to compress the collectives of FSDP"
)


def is_dtensor(value: object) -> TypeGuard[DTensor]:
    """Returns whether ``value`` is a DTensor, without the slow import of that class."""
    return hasattr(value, "device_mesh")


def _find_meshes(model: torch.nn.Module) -> set[DeviceMesh]:
    """Returns the device meshes of the sharded parameters of ``model``."""
    return {param.device_mesh for param in model.parameters() if is_dtensor(param)}


def reshard(model: torch.nn.Module) -> int:
    """Frees the whole parameters that a forward pass leaves in place; returns the number of FSDP modules."""
    fsdp_modules: list[Any] = [module for module in model.modules() if hasattr(module, "_get_fsdp_state")]
    for module in fsdp_modules:
        module.reshard()
    return len(fsdp_modules)


def _has_fsdp_layout(param: DTensor) -> bool:
    """Returns whether ``param`` is sharded over a 1-D mesh, or over each row of a 2-D one."""
    is_replicated = [placement.is_replicate() for placement in param.placements]
    return is_replicated in ([False], [True, False])


def is_sharded(model: torch.nn.Module) -> bool:
    """Returns whether ``model`` is under FSDP2. Raises ValueError if it is divided in another way."""
    has_fsdp = reshard(model) > 0
    dtensors = [param for param in model.parameters() if is_dtensor(param)]
    is_only_fsdp = has_fsdp and all(map(_has_fsdp_layout, dtensors)) and len(_find_meshes(model)) == 1
    if dtensors and not is_only_fsdp:
        raise ValueError(
            "attach: expected a whole model or one under FSDP2 or HSDP, got tensor or expert parallelism; "
            f"{ANY_PROGRAM}"
        )
    return has_fsdp


def choose_codec[Codec](model: torch.nn.Module, codec: Codec) -> Codec | str:
    """Returns ``codec``, or in place of "recommended" the best one for ``model``."""
    if codec != RECOMMENDED:
        return codec
    if is_sharded(model) and any(
        get_replica_group(message) is None for message in find_gradient_messages(model)
    ):
        return "int8"
    return RECOMMENDED_FOR_REPLICAS


def prepare_if_sharded(model: torch.nn.Module, *, is_local: bool) -> None:
    """Lets a sharded ``model`` load whole tensors. Under local SGD each replica of HSDP becomes a site."""
    if not is_sharded(model):
        return
    if is_local:
        separate_replicas(model)  # FSDP then reduces gradients only within a replica
        find_site_group(model)  # raises ValueError if there is only one site
    if not vars(model).get("_dance_loads_whole"):
        vars(model)["_dance_loads_whole"] = True
        model.register_load_state_dict_pre_hook(_shard_loaded)  # type: ignore[no-untyped-call]


def find_site_group(model: torch.nn.Module) -> dist.ProcessGroup | None:
    """Returns the group over which ``model`` is sharded, if it is. Raises ValueError if that is all ranks."""
    if not is_sharded(model):
        return None
    [mesh] = _find_meshes(model)
    if mesh.size() == dist.get_world_size():
        raise ValueError(
            f"attach: the model is sharded over all {mesh.size()} ranks, so none can take a step without the "
            f"others; {WITHIN_SITES}"
        )
    group: dist.ProcessGroup = mesh.get_group()
    return group


def check_spans_all(model: torch.nn.Module) -> None:
    """Raises ValueError unless FSDP averages the gradients of ``model`` over all ranks."""
    [mesh] = _find_meshes(model)
    if mesh.size() != dist.get_world_size():
        raise ValueError(
            f"attach: the model is sharded over {mesh.size()} of {dist.get_world_size()} ranks, so nothing "
            "would pass between the sites; pass every=... for local SGD, or shard it over a 2-D mesh"
        )


def gather_state(model: torch.nn.Module, *, keeps_state: bool) -> dict[str, torch.Tensor]:
    """Gathers the state of a sharded ``model``; all ranks call it.

    Returns it on the CPU if ``keeps_state`` is set, and else an empty dictionary.
    """
    state = {}
    for name, tensor in model.state_dict().items():
        with bypass():  # keeps `compress_all` from compressing this all-gather
            full_tensor = tensor.full_tensor() if is_dtensor(tensor) else tensor
        if keeps_state:
            state[name] = full_tensor.cpu()
    return state


def _shard_loaded(model: torch.nn.Module, state: dict[str, torch.Tensor], prefix: str, *_: object) -> None:
    """Replaces the whole tensors in a ``state`` that ``model`` is about to load by this rank's shards."""
    from torch.distributed.tensor import distribute_tensor  # slow, and needed only for sharded models

    for name, target in model.state_dict(prefix=prefix).items():
        if is_dtensor(target) and name in state and not is_dtensor(state[name]):
            state[name] = distribute_tensor(
                state[name], target.device_mesh, target.placements, src_data_rank=None
            )


def _unwrap_zero(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Returns the optimizer of this rank's shard for a `ZeroRedundancyOptimizer`, and else ``optimizer``."""
    if hasattr(optimizer, "consolidate_state_dict"):
        return getattr(optimizer, "optim", optimizer)
    return optimizer


def save_optimizer_state(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Returns the state of ``optimizer``, with this rank's shards as plain tensors."""
    state_dict = _unwrap_zero(optimizer).state_dict()
    if not any(map(is_dtensor, list_params(optimizer))):
        return state_dict
    param_states = {}
    for index, param_state in state_dict["state"].items():
        param_states[index] = {key: _pack_shard(value) for key, value in param_state.items()}
    return state_dict | {"state": param_states}


def load_optimizer_state(optimizer: torch.optim.Optimizer, state_dict: dict[str, Any]) -> None:
    """Loads a result of `save_optimizer_state`."""
    params = list_params(optimizer)
    if any(map(is_dtensor, params)):
        param_states = {}
        for index, param_state in state_dict["state"].items():
            param_states[index] = {
                key: _unpack_shard(value, params[index]) for key, value in param_state.items()
            }
        state_dict = state_dict | {"state": param_states}
    _unwrap_zero(optimizer).load_state_dict(state_dict)


def _pack_shard(value: object) -> object:
    """Returns a DTensor as a dictionary that loads without a process group, and other values as they are."""
    if not is_dtensor(value):
        return value
    return {
        "shard": value.to_local(),
        "dims": [getattr(placement, "dim", None) for placement in value.placements],  # None: replicated
        "shape": list(value.shape),
        "stride": list(value.stride()),
    }


def _unpack_shard(value: object, param: torch.Tensor) -> object:
    """Reverses `_pack_shard`, on the mesh of ``param``."""
    from torch.distributed.tensor import DTensor, Replicate, Shard  # slow, and needed only for sharded models

    if not isinstance(value, dict) or "shard" not in value or not is_dtensor(param):
        return value
    placements = [Replicate() if dim is None else Shard(dim) for dim in value["dims"]]
    shape = torch.Size(value["shape"])
    stride = tuple(value["stride"])
    return DTensor.from_local(value["shard"], param.device_mesh, placements, shape=shape, stride=stride)
