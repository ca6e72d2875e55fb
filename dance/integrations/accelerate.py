"""The adapter for `accelerate.Accelerator`."""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import load
from safetensors.torch import load_file

from dance.distributed.torch_internals import all_ddp_modules
from dance.errors import NonFiniteError
from dance.integrations import checkpoints, report, sharded
from dance.integrations.gathers import watch_collectives
from dance.integrations.loaders import Loaders, check_has_extra_batches
from dance.integrations.patching import around, before, warn
from dance.integrations.preparing import enter, prepare_without_traffic
from dance.integrations.run import Run


def install(accelerator: Any, run: Run) -> None:
    """Attaches to the models and optimizers that ``accelerator`` has prepared, and will prepare."""
    if not enter(accelerator, run):
        return
    steps = _Steps(accelerator, run)
    wrappers = {ddp.module: ddp for ddp in all_ddp_modules()}
    for model in accelerator._models:  # prepared already
        if model in wrappers:
            if run.is_local:
                vars(wrappers[model])["forward"] = model.forward  # gradients now bypass DDP
            run.add(wrappers[model])
        elif any(p.requires_grad for p in model.parameters()) and (run.members or sharded.is_sharded(model)):
            sharded.adopt(model, is_local=run.is_local)
            run.add(model)
    seen = prepare_without_traffic(accelerator, run, run.add)
    _save_and_resume(accelerator, run)
    if run.has_extra_steps:
        _hold_schedulers(accelerator, run)
        run.say("if your loop counts steps, it must leave out those after which the attachment is_late")
    if run.members is None:
        Loaders(accelerator, run)
        before(accelerator, "wait_for_everyone", run.sync)
        if run.is_local:
            watch_collectives(accelerator, run, lambda: True)

    @around(accelerator, "log")
    def log(former: Callable[..., Any], values: Any, *args: Any, **options: Any) -> Any:
        texts = all(each.name in report.TAKE_TEXTS for each in accelerator.trackers)
        return former({**values, **report.logged(run.stats(), texts=texts)}, *args, **options)

    @around(accelerator, "free_memory")
    def free_memory(former: Callable[..., Any], *objects: Any) -> Any:
        with suppress(NonFiniteError):  # a diverged model must not prevent the next attempt
            run.sync()
        run.end()
        run.clear()
        steps.ahead.clear()
        seen.clear()
        return former(*objects)

    @around(accelerator, "end_training")
    def end_training(former: Callable[..., Any]) -> None:
        run.sync()
        run.end()
        if run.members is not None:
            run.members.close()
        former()

    atexit.register(_end, weakref.ref(run))  # many programs never call end_training


def _hold_schedulers(accelerator: Any, run: Run) -> None:
    """Makes the schedulers that ``accelerator`` prepares ignore extra steps."""

    def step(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        if not run.is_late:
            former(*args, **options)

    for scheduler in accelerator._schedulers:
        around(scheduler, "step")(step)

    @around(accelerator, "prepare_scheduler")
    def prepare_scheduler(former: Callable[..., Any], scheduler: Any) -> Any:
        prepared = former(scheduler)
        around(prepared, "step")(step)
        return prepared


def _end(reference: Callable[[], Run | None]) -> None:
    if (run := reference()) is not None:
        with suppress(RuntimeError, ValueError):  # the program has destroyed its process group
            if not run.in_sync:
                run.say("the ranks end with different models; call wait_for_everyone() before you save one")
            run.end()


class _Steps:
    """Tells ``run`` of the steps of all optimizers that ``accelerator`` prepares.

    Attributes:
        ahead: By state: the optimizers that have stepped within a step that is not complete.
    """

    def __init__(self, accelerator: Any, run: Run) -> None:
        self._accelerator, self._run = accelerator, run
        self.ahead: dict[Any, set[Any]] = {}
        for optimizer in accelerator._optimizers:
            self._follow(optimizer)
        around(accelerator, "prepare_optimizer")(self._prepare_optimizer)
        around(accelerator, "backward")(self._backward)

    def _prepare_optimizer(self, former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        prepared = former(*args, **options)
        if "step" not in vars(prepared):
            self._follow(prepared)
        return prepared

    def _follow(self, optimizer: Any) -> None:
        accelerator, run = self._accelerator, self._run
        run.add_optimizer(optimizer.optimizer, partial(run.sync_if_all, "optimizer.eval()"))

        @around(optimizer, "step")
        def step(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
            result = former(*args, **options)
            if accelerator.sync_gradients:
                pairs = zip(run.states, run.models, strict=True)
                ended = [
                    state for state, model in pairs if run.is_local and self._ends(optimizer, state, model)
                ]
                if ended or not run.is_local:
                    run.stepped(accelerator.scaler, ended)
                for state in (each for each in ended if self.ahead[each]):  # the next step has begun
                    run.moved(state)
            return result

    def _optimizers_of(self, model: torch.nn.Module) -> list[Any]:
        own = {*model.parameters()}
        found: list[Any] = self._accelerator._optimizers
        if self._accelerator.is_fsdp2 or self._run.site is not None:  # whole parameters may be in place
            own |= {p for each in found for group in each.param_groups for p in group["params"]}
        return [each for each in found if any(own & {*group["params"]} for group in each.param_groups)]

    def _ends(self, optimizer: Any, state: Any, model: torch.nn.Module) -> bool:
        """Of several optimizers for one model, the last prepared one ends a step, or one that repeats."""
        found, ahead = self._optimizers_of(model), self.ahead.setdefault(state, set())
        if optimizer not in found:
            return False
        if not self._run.has_moved(state):  # it was averaged since
            ahead.clear()
        ends = optimizer is found[-1] or optimizer in ahead
        if ends:
            ahead.clear()
        if optimizer is not found[-1]:
            ahead.add(optimizer)
            self._run.moved(state)
        return ends

    def _backward(self, former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        run = self._run
        if not run.states or (run.is_local and not self._accelerator._optimizers):
            raise ValueError("attach: nothing would be sent; pass model and optimizer to accelerator.prepare")
        if run.has_extra_steps and run.members is None:
            check_has_extra_batches(self._accelerator.gradient_state.active_dataloader)
        result = former(*args, **options)
        for model in run.models if run.is_local else ():
            if not self._optimizers_of(model) and any(each.grad is not None for each in model.parameters()):
                warn(
                    f"a {type(model).__name__} has gradients but is never averaged; pass its optimizer to "
                    "accelerator.prepare, or freeze it with requires_grad_(False)"
                )
        return result


def _save_and_resume(accelerator: Any, run: Run) -> None:
    """Adds each rank's file to the checkpoints, and averages before a model is saved."""
    folders: list[str] = []

    def is_own_work() -> bool:
        """Whether the program has sharded a model itself, so that Accelerate cannot save it."""
        return not accelerator.is_fsdp2 and any(map(sharded.is_sharded, run.models))

    def parts() -> checkpoints.Parts:
        loaders = [
            each for each in accelerator._dataloaders if getattr(each, "use_stateful_dataloader", False)
        ]
        others = [*accelerator._schedulers, *accelerator._custom_objects, *loaders]
        return checkpoints.Parts(accelerator._optimizers, accelerator.scaler, others, not is_own_work())

    def before_load(models: list[Any], folder: str) -> None:
        folders.append(folder)
        if is_own_work():
            for index, model in enumerate(models):
                safe = Path(folder, f"model{f'_{index}' if index else ''}.safetensors")
                path = safe if safe.exists() else safe.with_name(f"pytorch_{safe.stem}.bin")
                model.load_state_dict(load(path) if path != safe else load_file(path))
            models.clear()

    accelerator.register_load_state_pre_hook(before_load)
    accelerator.register_save_state_pre_hook(
        lambda models, weights, folder: checkpoints.save_in(folder, run, parts())
    )

    @around(accelerator, "load_state")
    def load_state(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        former(*args, **options)
        checkpoints.resume_from(folders.pop(), run, parts())

    @around(accelerator, "save_state")
    def save_state(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        run.sync_if_all("save_state")
        folder, project = former(*args, **options), accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            checkpoints.remove_old(Path(folder), project.total_limit)
        return folder

    @around(accelerator, "get_state_dict")
    def get_state_dict(former: Callable[..., Any], model: Any, *args: Any, **options: Any) -> Any:
        run.sync_if_all("saving the model")
        if not accelerator.is_fsdp2 and sharded.is_sharded(model):
            return sharded.whole_state(model, keeps=accelerator.is_local_main_process)
        return former(model, *args, **options)
