"""The adapter for `accelerate.Accelerator`."""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import cache, wraps
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD as AccelerateLocalSGD
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import load
from safetensors.torch import load_file

from dance.distributed.torch_internals import all_ddp_modules
from dance.errors import NonFiniteError
from dance.integrations import checkpoints, report, sharded
from dance.integrations.accelerate_steps import StepTracker
from dance.integrations.gathers import Gathers
from dance.integrations.loaders import Loaders
from dance.integrations.patching import Flag, around, warn
from dance.integrations.preparing import Preparation, set_up_accelerator
from dance.integrations.run import Run


def install(accelerator: Accelerator, run: Run) -> None:
    """Attaches to the models and optimizers that ``accelerator`` has prepared, and will prepare."""
    if not set_up_accelerator(accelerator, run):
        return

    def add_model(model: torch.nn.Module) -> None:
        if run.is_local and not hasattr(model, "no_sync"):  # programs expect this method of DDP
            vars(model)["no_sync"] = nullcontext
        run.add_model(model)

    steps = StepTracker(accelerator, run)
    _add_prepared_models(accelerator, run)
    preparation = Preparation(accelerator, run, add_model)
    _Checkpointing(accelerator, run)
    _follow_schedulers(accelerator, run)
    _intercept_accelerates_local_sgd()
    if run.has_extra_steps:
        run.notices.say(
            "if your loop counts steps, it must leave out those after which the attachment is_late"
        )
    if run.members is None:
        Loaders(accelerator, run)
        if run.is_local:
            Gathers(accelerator, run, is_training=lambda: True)

    @around(accelerator, "log")
    def log(
        original: Callable[..., None], values: Mapping[str, object], *args: object, **kwargs: object
    ) -> None:
        takes_texts = all(tracker.name in report.TEXT_TRACKERS for tracker in accelerator.trackers)
        figures = report.logged(run.stats(), texts=takes_texts)
        original({**values, **figures}, *args, **kwargs)

    @around(accelerator, "free_memory")
    def free_memory(original: Callable[..., object], *objects: object) -> object:
        with suppress(NonFiniteError):  # a diverged model must not prevent the next attempt
            _sync_at_end(run, "free_memory()")
        run.end()
        run.clear()
        steps.clear()
        preparation.trained_models.clear()
        return original(*objects)

    @around(accelerator, "end_training")
    def end_training(original: Callable[[], None]) -> None:
        _sync_at_end(run, "end_training()")
        run.end()
        if run.members is not None:
            run.members.close()
        original()

    atexit.register(_end_at_exit, weakref.ref(run))  # many programs never call end_training


def _add_prepared_models(accelerator: Accelerator, run: Run) -> None:
    """Adds the models that were prepared before `attach`. Accelerate does not keep their DDP wrappers."""
    for model in accelerator._models:
        is_trained = any(param.requires_grad for param in model.parameters())
        ddp = next((ddp for ddp in all_ddp_modules() if ddp.module is model), None)
        if ddp is not None:
            if run.is_local:
                vars(ddp)["forward"] = model.forward  # gradients now bypass DDP
            run.add_model(ddp)
        elif is_trained and (run.members or sharded.is_sharded(model)):
            sharded.adopt(model, is_local=run.is_local)
            run.add_model(model)
        elif is_trained:
            warn(
                f"no DDP wrapper of the prepared {type(model).__name__} was found, so nothing is compressed "
                "for it; if you train it, call attach before prepare"
            )


def _sync_at_end(run: Run, call: str) -> None:
    """Leaves the ranks with one model. Once they have averaged, one of them may make this ``call`` alone."""
    if run.averaging.in_sync:
        run.averaging.sync_if_all(call)
    else:
        run.averaging.sync_unless_emergency(call)


def _end_at_exit(run_ref: weakref.ref[Run]) -> None:
    run = run_ref()
    if run is None:
        return
    with suppress(RuntimeError, ValueError):  # the program has destroyed its process group
        if not run.averaging.in_sync:
            run.notices.say(
                "the ranks end with different models; call wait_for_everyone() before you save one"
            )
        run.end()


def _follow_schedulers(accelerator: Accelerator, run: Run) -> None:
    """Keeps the learning rates of prepared schedulers equal at all ranks."""

    def skip_extra_steps(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        if not run.is_late:
            original(*args, **kwargs)

    def step_on_mean(original: Callable[..., None], metrics: float, *args: object, **kwargs: object) -> None:
        if run.states and run.averaging.all_come("scheduler.step()", "scheduler"):
            metrics = fmean(run.gather(torch.as_tensor(metrics, dtype=torch.float64).item()))
        original(metrics, *args, **kwargs)

    def follow(prepared: AcceleratedScheduler) -> None:
        takes_metric = isinstance(prepared.scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)
        if takes_metric and run.is_local and run.members is None:
            around(prepared, "step")(step_on_mean)
        if run.has_extra_steps:
            around(prepared, "step")(skip_extra_steps)

    for prepared in accelerator._schedulers:
        follow(prepared)

    @around(accelerator, "prepare_scheduler")
    def prepare_scheduler(original: Callable[..., AcceleratedScheduler], scheduler: object) -> object:
        prepared = original(scheduler)
        if prepared is not scheduler:
            follow(prepared)
        return prepared


@cache
def _intercept_accelerates_local_sgd() -> None:
    """Keeps Accelerate's own `LocalSGD` from sending whole models, unnoticed, for an attached Accelerator."""
    original = AccelerateLocalSGD.__enter__

    @wraps(original)
    def enter(context: AccelerateLocalSGD) -> object:
        run = getattr(context.accelerator, "_dance_attachment", None) if context.enabled else None
        if run is not None and run.is_local:
            run.notices.warn_once(
                f"Accelerate's LocalSGD(local_sgd_steps={context.local_sgd_steps}) is ignored, since the "
                "option every sets the interval; remove it, and call wait_for_everyone() where it ended"
            )
            context.step = lambda: None
            context._sync_and_avg_model_params = context.accelerator.wait_for_everyone
        elif run is not None:
            run.notices.warn_once(
                "Accelerate's LocalSGD sends the model uncompressed; remove it, and pass "
                f"every={context.local_sgd_steps} to attach"
            )
        return original(context)

    AccelerateLocalSGD.__enter__ = enter


class _Checkpointing:
    """Adds each rank's file to the checkpoints, and averages before a model is saved and at barriers."""

    def __init__(self, accelerator: Accelerator, run: Run) -> None:
        self._accelerator = accelerator
        self._run = run
        self._loaded_folder = ""
        self._saving = Flag()
        accelerator.register_load_state_pre_hook(self._before_load)
        accelerator.register_save_state_pre_hook(self._before_save)
        around(accelerator, "load_state")(self._load_state)
        around(accelerator, "save_state")(self._save_state)
        around(accelerator, "get_state_dict")(self._get_state_dict)
        if run.is_local and run.members is None:
            around(accelerator, "wait_for_everyone")(self._wait_for_everyone)

    def _is_sharded_by_program(self) -> bool:
        """Returns whether the program has sharded a model itself, so that Accelerate cannot save it."""
        return not self._accelerator.is_fsdp2 and any(map(sharded.is_sharded, self._run.models))

    def _collect_parts(self) -> checkpoints.Parts:
        accelerator = self._accelerator
        stateful_loaders = [
            loader for loader in accelerator._dataloaders if getattr(loader, "use_stateful_dataloader", False)
        ]
        return checkpoints.Parts(
            optimizers=accelerator._optimizers,
            scaler=accelerator.scaler,
            others=[*accelerator._schedulers, *accelerator._custom_objects, *stateful_loaders],
            trainer_saves_optimizers=not self._is_sharded_by_program(),
        )

    def _before_load(self, models: list[torch.nn.Module], folder: str) -> None:
        """Notes the folder, and loads the ``models`` that Accelerate cannot."""
        self._loaded_folder = folder
        if not self._is_sharded_by_program():
            return
        for index, model in enumerate(models):
            stem = f"model_{index}" if index else "model"
            safetensors_path = Path(folder, f"{stem}.safetensors")
            if safetensors_path.exists():
                model.load_state_dict(load_file(safetensors_path))
            else:
                model.load_state_dict(load(Path(folder, f"pytorch_{stem}.bin")))
        models.clear()

    def _before_save(self, models: object, weights: object, folder: str) -> None:
        checkpoints.save_in(folder, self._run, self._collect_parts())

    def _load_state(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        original(*args, **kwargs)
        checkpoints.resume_from(self._loaded_folder, self._run, self._collect_parts())

    def _save_state(self, original: Callable[..., Path], *args: object, **kwargs: object) -> Path:
        self._run.averaging.sync_if_all("save_state")
        with self._saving:
            folder = original(*args, **kwargs)
        project = self._accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            checkpoints.remove_old(Path(folder), project.total_limit)
        return folder

    def _get_state_dict(
        self, original: Callable[..., dict[str, Any]], model: torch.nn.Module, *args: object, **kwargs: object
    ) -> dict[str, Any]:
        if not self._saving:
            self._run.averaging.sync_if_all("saving the model")
        if not self._accelerator.is_fsdp2 and sharded.is_sharded(model):
            return sharded.gather_state(model, keeps=self._accelerator.is_local_main_process)
        return original(model, *args, **kwargs)

    def _wait_for_everyone(self, original: Callable[[], None]) -> None:
        """Averages at a barrier of the program. An emergency save skips the one in `save_state`."""
        averaging = self._run.averaging
        if not self._saving:
            averaging.sync_unless_emergency("wait_for_everyone()")
        elif averaging.is_emergency():
            return
        original()
