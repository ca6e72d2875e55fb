"""The adapter for `accelerate.Accelerator`; the adapter for `transformers.Trainer` builds on it."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import torch
from torch.nn.parallel import DistributedDataParallel

from dance.distributed.torch_internals import all_ddp_modules
from dance.errors import NonFiniteError
from dance.integrations.attachment import Attachment, around, sync_before


def install(accelerator: Any, attachment: Attachment) -> None:
    """Attaches to the models and optimizers that ``accelerator`` has prepared, and will prepare."""
    if not is_distributed(accelerator):
        return
    models: dict[Any, torch.nn.Module] = {}  # by state

    def add(model: torch.nn.Module) -> None:
        models[attachment._add(model)] = model

    def optimizers_of(state: Any) -> list[Any]:
        own = {*models[state].parameters()}
        return [o for o in accelerator._optimizers if any(own & {*g["params"]} for g in o.param_groups)]

    def ends_step(optimizer: Any, state: Any) -> bool:
        """Of several optimizers for one model, the last prepared one ends a step, or one that repeats."""
        found, ahead = optimizers_of(state), attachment._ahead.setdefault(state, set())
        if optimizer not in found:
            return False
        ends = optimizer is found[-1] or optimizer in ahead
        if ends:
            ahead.clear()
        if optimizer is not found[-1]:
            ahead.add(optimizer)
        return ends

    def count_steps(optimizer: Any) -> None:
        @around(optimizer, "step")
        def step(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
            result = former(*args, **options)
            if accelerator.sync_gradients:
                attachment._stepped(accelerator.scaler, (s for s in models if ends_step(optimizer, s)))
            return result

    wrappers = {ddp.module: ddp for ddp in all_ddp_modules()}
    for ddp in [wrappers[each] for each in accelerator._models if each in wrappers]:  # prepared already
        if attachment.is_local:
            vars(ddp)["forward"] = ddp.module.forward  # gradients now bypass it
        add(ddp)
    for optimizer in accelerator._optimizers:
        count_steps(optimizer)
    seen = prepare_without_traffic(accelerator, attachment, add)

    @around(accelerator, "prepare_optimizer")
    def prepare_optimizer(former: Callable[..., Any], optimizer: Any, *args: Any, **options: Any) -> Any:
        prepared = former(optimizer, *args, **options)
        if "step" not in vars(prepared):
            count_steps(prepared)
        return prepared

    @around(accelerator, "backward")
    def backward(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if not attachment.states or (attachment.is_local and not accelerator._optimizers):
            raise ValueError("attach: nothing would be sent; pass model and optimizer to accelerator.prepare")
        result = former(*args, **options)
        for state, model in models.items() if attachment.is_local else ():
            if not optimizers_of(state) and any(each.grad is not None for each in model.parameters()):
                warnings.warn(
                    f"attach: a {type(model).__name__} has gradients but is never averaged; pass its "
                    "optimizer to accelerator.prepare, or freeze it with requires_grad_(False)",
                    stacklevel=3,
                )
        return result

    @around(accelerator, "free_memory")
    def free_memory(former: Callable[..., Any], *objects: Any) -> Any:
        with suppress(NonFiniteError):  # a diverged model must not prevent the next attempt
            attachment.sync()
        attachment._clear()
        models.clear()
        seen.clear()
        return former(*objects)

    folders: list[str] = []
    accelerator.register_load_state_pre_hook(lambda models, folder: folders.append(folder))
    accelerator.register_save_state_pre_hook(
        lambda models, weights, folder: attachment._save_in(
            folder, accelerator._optimizers, accelerator.scaler
        )
    )

    @around(accelerator, "load_state")
    def load_state(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        former(*args, **options)
        attachment._resume_from(folders.pop(), accelerator._optimizers, accelerator.scaler)

    sync_before(accelerator, ("save_state", "save_model", "wait_for_everyone", "end_training"), attachment)


def is_distributed(accelerator: Any) -> bool:
    """Returns whether there are several ranks. Raises ValueError unless each holds the whole model."""
    kind = accelerator.distributed_type.value
    parallel = getattr(accelerator, "parallelism_config", None)
    if accelerator.num_processes > 1 and (
        not kind.startswith("MULTI_") or (parallel and parallel.dp_replicate_size != parallel.total_size)
    ):
        raise ValueError(
            f"attach: expected every rank to hold the whole model, as in DDP, got {kind} {parallel or ''}; "
            "for fully_shard there is dance.fsdp.attach"
        )
    return bool(accelerator.num_processes > 1)


def prepare_without_traffic(
    accelerator: Any, attachment: Attachment, prepared: Callable[[torch.nn.Module], None]
) -> WeakSet[torch.nn.Module]:
    """Keeps ``accelerator`` from broadcasting models and, under local SGD, batches.

    Calls ``prepared`` once with each trained model, and returns the set of these models.
    """
    if attachment.is_local and accelerator.dataloader_config.dispatch_batches is None:
        accelerator.dataloader_config.dispatch_batches = False  # else rank 0 reads iterable data for all

    seen: WeakSet[torch.nn.Module] = WeakSet()

    @around(accelerator, "prepare_model")
    def prepare_model(
        former: Callable[..., Any], model: Any, device_placement: Any = None, evaluation_mode: bool = False
    ) -> Any:
        if attachment.is_local and model in seen:
            if model not in accelerator._models:
                accelerator._models.append(model)
            return model
        known = model in seen or any(isinstance(each, DistributedDataParallel) for each in model.modules())
        if evaluation_mode or known or not any(each.requires_grad for each in model.parameters()):
            return former(model, device_placement=device_placement, evaluation_mode=evaluation_mode)
        _unmark(model)  # after an evaluation it would never be wrapped
        handler, accelerator.ddp_handler = accelerator.ddp_handler, _WithoutBroadcast(accelerator.ddp_handler)
        try:  # for evaluation a model is placed, cast and compiled as for training, but not wrapped in DDP
            model = former(model, device_placement=device_placement, evaluation_mode=attachment.is_local)
        finally:
            accelerator.ddp_handler = handler
        seen.add(model)
        prepared(model)
        return model

    @around(accelerator, "prepare")
    def prepare(former: Callable[..., Any], *objects: Any, **options: Any) -> Any:
        result = former(*objects, **options)
        for model in seen if attachment.is_local else ():
            _unmark(model)  # or a later trainer without local SGD would not wrap it in DDP
        return result

    return seen


def _unmark(model: torch.nn.Module) -> None:
    """Removes Accelerate's mark of a prepared model; `torch.compile` keeps it on the inner module."""
    for each in model.modules():
        vars(each).pop("_is_accelerate_prepared", None)


class _WithoutBroadcast:
    """Accelerate's settings of DDP, without the broadcast of all weights at the start."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler

    def to_kwargs(self) -> dict[str, Any]:
        return {**(self._handler.to_kwargs() if self._handler else {}), "init_sync": False}

    def register_comm_hook(self, model: torch.nn.Module) -> None:
        if self._handler:
            self._handler.register_comm_hook(model)
