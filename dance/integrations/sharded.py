"""Models under FSDP2 in a trainer: their sites, and checkpoints of those that the trainer did not shard."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from dance.fsdp.sites import separate_replicas
from dance.integrations.patching import ANY_PROGRAM

WITHIN_SITES = (
    "shard the model within each site, as with ParallelismConfig(dp_replicate_size=SITES, "
    "dp_shard_size=RANKS_OF_A_SITE), or leave every out to compress the collectives of FSDP"
)


def _meshes(model: torch.nn.Module) -> set[Any]:
    return {each.device_mesh for each in model.parameters() if hasattr(each, "device_mesh")}


def reshard(model: torch.nn.Module) -> int:
    """Frees the whole parameters that a forward pass leaves in place; returns the number of FSDP modules."""
    modules: list[Any] = [each for each in model.modules() if hasattr(each, "_get_fsdp_state")]
    for each in modules:
        each.reshard()
    return len(modules)


def is_sharded(model: torch.nn.Module) -> bool:
    """Returns whether ``model`` is under FSDP2. Raises ValueError if it is divided in another way."""
    modules = reshard(model)
    kinds = {tuple(p.is_replicate() for p in getattr(each, "placements", ())) for each in model.parameters()}
    if not kinds <= ({(), (False,), (True, False)} if modules else {()}) or len(_meshes(model)) > 1:
        raise ValueError(
            "attach: expected a whole model or one under FSDP2 or HSDP, got tensor or expert parallelism; "
            f"{ANY_PROGRAM}"
        )
    return bool(modules)


def adopt(model: torch.nn.Module, *, is_local: bool) -> None:
    """Lets a sharded ``model`` load whole tensors. Under local SGD each replica of HSDP becomes a site."""
    if not is_sharded(model):
        return
    if is_local:
        separate_replicas(model)
        site_of(model)
    if not vars(model).get("_dance_loads_whole"):
        vars(model)["_dance_loads_whole"] = True
        model.register_load_state_dict_pre_hook(_shard_loaded)  # type: ignore[no-untyped-call]


def site_of(model: torch.nn.Module) -> dist.ProcessGroup | None:
    """Returns the group over which ``model`` is sharded, if it is. Raises ValueError if that is all ranks."""
    if not is_sharded(model):
        return None
    [mesh] = _meshes(model)
    if mesh.size() == dist.get_world_size():
        raise ValueError(
            f"attach: the model is sharded over all {mesh.size()} ranks, so none can take a step without the "
            f"others; {WITHIN_SITES}"
        )
    group: dist.ProcessGroup = mesh.get_group()
    return group


def check_spans_all(model: torch.nn.Module) -> None:
    """Raises ValueError unless FSDP averages the gradients of ``model`` over all ranks."""
    [mesh] = _meshes(model)
    if mesh.size() != dist.get_world_size():
        raise ValueError(
            f"attach: the model is sharded over {mesh.size()} of {dist.get_world_size()} ranks, so nothing "
            "would pass between the sites; pass every=... for local SGD, or shard it over a 2-D mesh"
        )


def whole_state(model: torch.nn.Module, *, keeps: bool) -> dict[str, torch.Tensor]:
    """Gathers the state of a sharded ``model``; all ranks call it, and those that ``keeps`` get it."""
    state = {}
    for name, each in model.state_dict().items():
        whole = each.full_tensor() if hasattr(each, "device_mesh") else each
        if keeps:
            state[name] = whole.cpu()
    return state


def _shard_loaded(model: torch.nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    from torch.distributed.tensor import distribute_tensor

    for name, own in model.state_dict(prefix=prefix).items():
        if hasattr(own, "device_mesh") and name in state and not hasattr(state[name], "device_mesh"):
            state[name] = distribute_tensor(state[name], own.device_mesh, own.placements, src_data_rank=None)


def optimizer_state(optimizer: Any) -> dict[str, Any]:
    """Returns the state of ``optimizer``, with this rank's shards as plain tensors."""

    def plain(value: Any) -> Any:
        if not hasattr(value, "device_mesh"):
            return value
        dims = [each.dim if each.is_shard() else None for each in value.placements]
        return {"shard": value.to_local(), "dims": dims, "shape": [*value.shape], "stride": [*value.stride()]}

    saved: dict[str, Any] = optimizer.state_dict()
    if not any(hasattr(p, "device_mesh") for group in optimizer.param_groups for p in group["params"]):
        return saved
    return saved | {
        "state": {i: {k: plain(v) for k, v in each.items()} for i, each in saved["state"].items()}
    }


def load_optimizer_state(optimizer: Any, saved: Mapping[str, Any]) -> None:
    """Loads a result of `optimizer_state`."""
    parameters = [each for group in optimizer.param_groups for each in group["params"]]

    def shard(value: Any, parameter: Any) -> Any:
        from torch.distributed.tensor import DTensor, Replicate, Shard

        if not isinstance(value, dict) or "shard" not in value:
            return value
        places = [Replicate() if dim is None else Shard(dim) for dim in value["dims"]]
        shape, stride = torch.Size(value["shape"]), tuple(value["stride"])
        return DTensor.from_local(value["shard"], parameter.device_mesh, places, shape=shape, stride=stride)

    if any(hasattr(each, "device_mesh") for each in parameters):
        state = {
            i: {k: shard(v, parameters[i]) for k, v in each.items()} for i, each in saved["state"].items()
        }
        saved = {**saved, "state": state}
    optimizer.load_state_dict(saved)
