"""How an `accelerate.Accelerator` prepares models under `attach`, for its own adapter and the Trainer's."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch
from accelerate import ParallelismConfig
from torch.nn.parallel import DistributedDataParallel

from dance.integrations import sharded
from dance.integrations.members import leave_default_group
from dance.integrations.patching import ANY_PROGRAM, around, check_library, warn_if_launched
from dance.integrations.run import Run

_NEEDED = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects", "ddp_handler")


def enter(accelerator: Any, run: Run) -> bool:
    """Returns whether there are other ranks. Raises ValueError for a setup that is not supported."""
    if accelerator.num_processes == 1 and run.members is None:
        warn_if_launched("without a GPU, pass use_cpu=True to TrainingArguments, or cpu=True to Accelerator")
        return False
    check_library("accelerate", accelerator, (*_NEEDED, "dataloader_config.dispatch_batches"))
    run.device = accelerator.device
    if run.members is not None:
        leave_default_group(accelerator)
        run.device = torch.device("cpu")
        return True
    kind, parallel = accelerator.distributed_type.value, getattr(accelerator, "parallelism_config", None)
    if kind == "FSDP" and not accelerator.is_fsdp2:
        raise ValueError(f"attach: expected FSDP2, got FSDP1; set fsdp_version to 2, or {ANY_PROGRAM}")
    if not kind.startswith(("MULTI_", "FSDP")):
        raise ValueError(f"attach: expected DDP or FSDP2, got {kind}; {ANY_PROGRAM}")
    if parallel and parallel.dp_replicate_size * parallel.dp_shard_size != parallel.total_size:
        raise ValueError(f"attach: expected only data parallelism, got {parallel}; {ANY_PROGRAM}")
    if kind == "FSDP" and run.is_local and not (parallel and parallel.dp_replicate_size > 1):
        _shard_within_machines(accelerator)
    return True


def _shard_within_machines(accelerator: Any) -> None:
    world = accelerator.num_processes
    local = int(os.environ.get("LOCAL_WORLD_SIZE", world))
    if not 1 < local < world or world % local or accelerator._models:
        raise ValueError(
            f"attach: FSDP would shard the model over all {world} ranks, so none could take a step without "
            f"the others; {sharded.WITHIN_SITES}"
        )
    config = ParallelismConfig(dp_replicate_size=world // local, dp_shard_size=local)
    accelerator.state.parallelism_config = config
    accelerator.state.device_mesh = config.get_device_mesh(accelerator.device.type)


def prepare_without_traffic(
    accelerator: Any, run: Run, prepared: Callable[[torch.nn.Module], None]
) -> WeakSet[torch.nn.Module]:
    """Keeps ``accelerator`` from broadcasting models and, under local SGD, from averaging their gradients.

    Calls ``prepared`` once with each trained model, and returns the set of these models.
    """
    seen: WeakSet[torch.nn.Module] = WeakSet()

    def found(model: torch.nn.Module) -> None:
        sharded.adopt(model, is_local=run.is_local)
        seen.add(model)
        prepared(model)

    @around(accelerator, "prepare_model")
    def prepare_model(
        former: Callable[..., Any], model: Any, device_placement: Any = None, evaluation_mode: bool = False
    ) -> Any:
        is_bare = run.is_local or sharded.is_sharded(model)
        if is_bare and model in seen:
            if model not in accelerator._models:
                accelerator._models.append(model)
            return model
        known = model in seen or any(isinstance(each, DistributedDataParallel) for each in model.modules())
        if evaluation_mode or known or not any(each.requires_grad for each in model.parameters()):
            return former(model, device_placement=device_placement, evaluation_mode=evaluation_mode)
        if accelerator.is_fsdp2:  # which tells the user to call prepare
            return former(model, device_placement=device_placement)
        _unmark(model)  # after an evaluation it would never be wrapped
        handler, accelerator.ddp_handler = accelerator.ddp_handler, _WithoutBroadcast(accelerator.ddp_handler)
        try:  # for evaluation a model is placed, cast and compiled as for training, but not wrapped in DDP
            model = former(model, device_placement=device_placement, evaluation_mode=is_bare)
        finally:
            accelerator.ddp_handler = handler
        found(model)
        return model

    @around(accelerator, "prepare")
    def prepare(former: Callable[..., Any], *objects: Any, **options: Any) -> Any:
        result = former(*objects, **options)
        for model in accelerator._models if accelerator.is_fsdp2 else ():
            if model not in seen and any(each.requires_grad for each in model.parameters()):
                found(model)
        for model in seen if run.is_local else ():
            _unmark(model)  # or a later trainer without local SGD would not wrap it in DDP
        return result

    return seen


def _unmark(model: torch.nn.Module) -> None:
    """Removes Accelerate's mark of a prepared model; `torch.compile` keeps it on the inner module."""
    for each in model.modules():
        vars(each).pop("_is_accelerate_prepared", None)


class _WithoutBroadcast:
    """Accelerate's settings of DDP, without the initial broadcast of all weights."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler

    def to_kwargs(self) -> dict[str, Any]:
        return {**(self._handler.to_kwargs() if self._handler else {}), "init_sync": False}

    def register_comm_hook(self, model: torch.nn.Module) -> None:
        if self._handler:
            self._handler.register_comm_hook(model)
