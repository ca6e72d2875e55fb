"""How an `accelerate.Accelerator` prepares models under `attach`, for its own adapter and the Trainer's."""

from __future__ import annotations

import os
from collections.abc import Callable
from weakref import WeakSet

import torch
from accelerate import Accelerator, DistributedDataParallelKwargs, ParallelismConfig
from torch.nn.parallel import DistributedDataParallel

from dance.base import slurm
from dance.base.patching import PatchSet
from dance.integrations import sharded
from dance.integrations.members import leave_default_group
from dance.integrations.module_alias import make_alias, resolve_alias, unwrap_model
from dance.integrations.patching import ANY_PROGRAM, check_library, check_not_launched
from dance.integrations.run import Run

_PREPARED_LISTS = ("_models", "_optimizers", "_schedulers", "_dataloaders")
_REQUIRED_ATTRIBUTES = (*_PREPARED_LISTS, "_custom_objects", "ddp_handler")


def check_nothing_prepared(accelerator: Accelerator) -> None:
    """Raises ValueError unless the script attaches ``accelerator`` before it prepares anything."""
    if any(getattr(accelerator, name, None) for name in _PREPARED_LISTS):
        raise ValueError(
            "attach: prepare has already tied a model, an optimizer or a loader to the ranks, as for plain "
            "DDP; call attach before prepare"
        )


def set_up_accelerator(accelerator: Accelerator, run: Run) -> bool:
    """Checks and adapts the parallelism of ``accelerator``; returns False if there is no other rank.

    Raises ValueError for a setup that is not supported.
    """
    if accelerator.num_processes == 1 and run.members is None:
        check_not_launched(
            "without a GPU, pass use_cpu=True to TrainingArguments, or cpu=True to Accelerator",
            remedy_under_srun="Accelerate does not read Slurm's variables, so let srun start one torchrun or "
            "`accelerate launch` on each machine",
        )
        return False
    check_library("accelerate", accelerator, (*_REQUIRED_ATTRIBUTES, "dataloader_config.dispatch_batches"))
    run.device = accelerator.device  # for the run's own collectives
    if run.members is not None:
        # Accelerate then acts as a single process, so that none of its collectives waits for a lost node.
        leave_default_group(accelerator, run.members)
        run.device = torch.device("cpu")
        return True
    if run.own_data and accelerator.dispatch_batches:
        raise ValueError(
            "attach: dispatch_batches=True would send the examples of rank 0 to all ranks despite "
            "own_data=True; leave dispatch_batches unset"
        )
    kind = accelerator.distributed_type.value
    parallelism = getattr(accelerator, "parallelism_config", None)
    if kind == "FSDP" and not accelerator.is_fsdp2:
        raise ValueError(f"attach: expected FSDP2, got FSDP1; set fsdp_version to 2, or {ANY_PROGRAM}")
    if not kind.startswith(("MULTI_", "FSDP")):
        raise ValueError(f"attach: expected DDP or FSDP2, got {kind}; {ANY_PROGRAM}")
    if parallelism and parallelism.dp_replicate_size * parallelism.dp_shard_size != parallelism.total_size:
        raise ValueError(f"attach: expected only data parallelism, got {parallelism}; {ANY_PROGRAM}")
    has_replicas = parallelism is not None and parallelism.dp_replicate_size > 1
    if kind == "FSDP" and run.is_local and not has_replicas:
        _shard_within_machines(accelerator)
    return True


def _shard_within_machines(accelerator: Accelerator) -> None:
    """Makes each machine of torchrun a replica of HSDP, and thus a site."""
    world = accelerator.num_processes
    local_world = int(os.environ.get("LOCAL_WORLD_SIZE", world))
    task = slurm.find_task(world)
    if task is not None and task.is_in_equal_blocks:
        local_world = len(task.machine_ranks)
    has_equal_machines = 1 < local_world < world and world % local_world == 0
    if not has_equal_machines or accelerator._models:
        raise ValueError(
            f"attach: FSDP would shard the model over all {world} ranks, so none could take a step without "
            f"the others; {sharded.WITHIN_SITES}"
        )
    config = ParallelismConfig(dp_replicate_size=world // local_world, dp_shard_size=local_world)
    accelerator.state.parallelism_config = config
    accelerator.state.device_mesh = config.get_device_mesh(accelerator.device.type)


class Preparation:
    """Keeps ``accelerator`` from broadcasting models and, under local SGD, from averaging their gradients.

    It calls ``on_prepared`` once with each of the ``trained_models``.
    """

    def __init__(
        self, accelerator: Accelerator, run: Run, on_prepared: Callable[[torch.nn.Module], None]
    ) -> None:
        self.trained_models: WeakSet[torch.nn.Module] = WeakSet()
        self._accelerator = accelerator
        self._is_local = run.is_local
        self._on_prepared = on_prepared
        run.patches.wrap(accelerator, "prepare_model", self._prepare_model)
        run.patches.wrap(accelerator, "unwrap_model", unwrap_model)
        run.patches.after(accelerator, "prepare", self._after_prepare)

    def _prepare_model(
        self,
        original: Callable[..., torch.nn.Module],
        model: torch.nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> torch.nn.Module:
        """Prepares a trained model without a broadcast, and in DDP only if DDP reduces its gradients.

        Other models are left to Accelerate.
        """
        accelerator = self._accelerator
        model = resolve_alias(model)
        needs_ddp = not self._is_local and not sharded.is_sharded(model)
        needs_alias = self._is_local and not sharded.is_sharded(model) and not evaluation_mode
        is_known = model in self.trained_models
        if is_known and not needs_ddp:
            if model not in accelerator._models:
                accelerator._models.append(model)
            return make_alias(model, model) if needs_alias else model
        has_ddp = any(isinstance(module, DistributedDataParallel) for module in model.modules())
        # With FSDP2 Accelerate tells the user to call prepare instead.
        if evaluation_mode or is_known or has_ddp or not _is_trained(model) or accelerator.is_fsdp2:
            return original(model, device_placement=device_placement, evaluation_mode=evaluation_mode)
        _unmark(model)  # after an evaluation it would never be wrapped
        with PatchSet() as patches:
            patches.set(accelerator, "ddp_handler", _WithoutBroadcast(accelerator.ddp_handler))
            # For evaluation a model is placed, cast and compiled as for training, but not wrapped in DDP.
            prepared = original(model, device_placement=device_placement, evaluation_mode=not needs_ddp)
        self._add(prepared)
        return make_alias(prepared, model) if needs_alias else prepared

    def _after_prepare(self) -> None:
        """Adds the models that FSDP2 has sharded, and under local SGD unmarks all trained ones."""
        if self._accelerator.is_fsdp2:  # it shards models without prepare_model
            for model in self._accelerator._models:
                if model not in self.trained_models and _is_trained(model):
                    self._add(model)
        if self._is_local:
            for model in self.trained_models:
                _unmark(model)  # or a later trainer without local SGD would not wrap it in DDP

    def _add(self, model: torch.nn.Module) -> None:
        """Records a newly prepared ``model`` as trained, and passes it to ``on_prepared``."""
        # Lets a sharded model load whole tensors, and under local SGD makes each replica of HSDP a site.
        sharded.prepare_if_sharded(model, is_local=self._is_local)
        self.trained_models.add(model)
        self._on_prepared(model)


def _is_trained(model: torch.nn.Module) -> bool:
    return any(param.requires_grad for param in model.parameters())


def _unmark(model: torch.nn.Module) -> None:
    """Removes Accelerate's mark of a prepared model; `torch.compile` keeps it on the inner module."""
    for module in model.modules():
        vars(module).pop("_is_accelerate_prepared", None)


class _WithoutBroadcast:
    """Accelerate's settings of DDP, without the initial broadcast of all weights."""

    def __init__(self, handler: DistributedDataParallelKwargs | None) -> None:
        self._handler = handler

    def to_kwargs(self) -> dict[str, object]:
        """Returns the program's arguments of DDP, with the broadcast turned off."""
        kwargs = self._handler.to_kwargs() if self._handler else {}
        return {**kwargs, "init_sync": False}

    def register_comm_hook(self, model: torch.nn.Module) -> None:
        """Registers the communication hook that the program's settings name, if any."""
        if self._handler:
            self._handler.register_comm_hook(model)
