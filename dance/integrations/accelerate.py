"""The adapter for `accelerate.Accelerator`.

``sync_if_all`` first finds out whether all ranks make the same call, whereas ``sync_unless_emergency`` relies
on that.
"""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.local_sgd import LocalSGD as AccelerateLocalSGD
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import load
from safetensors.torch import load_file

from dance.base.patching import PatchSet, SharedPatch
from dance.errors import NonFiniteError
from dance.integrations import accelerate_members, checkpoints, report, sharded
from dance.integrations.accelerate_steps import StepTracker
from dance.integrations.gathers import Gathers
from dance.integrations.loaders import Loaders
from dance.integrations.patching import Flag
from dance.integrations.preparing import Preparation, check_nothing_prepared, set_up_accelerator
from dance.integrations.run import Run


def install(accelerator: Accelerator, run: Run) -> None:
    """Attaches to the models and optimizers that ``accelerator`` will prepare."""
    if accelerator.num_processes > 1 or run.members is not None:
        check_nothing_prepared(accelerator)
    has_peers = set_up_accelerator(accelerator, run)
    if not has_peers:
        return

    def add_model(model: torch.nn.Module) -> None:
        """Starts compression for a model that has just been prepared."""
        if run.is_local and not hasattr(model, "no_sync"):  # programs expect this method of DDP
            run.patches.set(model, "no_sync", nullcontext)
        run.add_model(model)

    step_tracker = StepTracker(accelerator, run)
    # This keeps `prepare` from broadcasting models and, under local SGD, from averaging their gradients.
    preparation = Preparation(accelerator, run, add_model)
    _Checkpointing(accelerator, run)  # like `Loaders` and `Gathers`, it lives on in the methods it replaces
    _follow_schedulers(accelerator, run)
    if run.is_local:
        _ACCELERATES_LOCAL_SGD.acquire(run)
        run.patches.on_undo(partial(_ACCELERATES_LOCAL_SGD.release, run))
    if run.members is None:
        Loaders(accelerator, run)  # makes every rank read its batches itself
        if run.is_local:
            # This keeps gathers for bookkeeping off the slow link.
            Gathers(accelerator, run, is_training=lambda: True)

    _add_stats_to_logs(accelerator, run)
    _follow_end_of_training(accelerator, run, step_tracker, preparation)
    if run.members is not None:
        accelerate_members.install(accelerator, run, run.members)


def _add_stats_to_logs(accelerator: Accelerator, run: Run) -> None:
    """Makes ``accelerator.log`` also log the statistics of ``run``."""

    @run.patches.around(accelerator, "log")
    def log(
        original: Callable[..., None], values: Mapping[str, object], *args: object, **kwargs: object
    ) -> None:
        takes_texts = all(tracker.name in report.TEXT_TRACKERS for tracker in accelerator.trackers)
        figures = report.make_log_entries(run.stats(), texts=takes_texts)
        original({**values, **figures}, *args, **kwargs)


def _follow_end_of_training(
    accelerator: Accelerator, run: Run, step_tracker: StepTracker, preparation: Preparation
) -> None:
    """Ends ``run`` when the program frees its models, ends its training, or exits."""

    @run.patches.around(accelerator, "free_memory")
    def free_memory(original: Callable[..., object], *objects: object) -> object:
        """Averages and forgets the models, so that the program can prepare new ones."""
        with suppress(NonFiniteError):  # a diverged model must not prevent the next attempt
            _sync_at_end(run, "free_memory()")
        run.end()
        run.clear()
        step_tracker.clear()
        preparation.trained_models.clear()
        return original(*objects)

    @run.patches.around(accelerator, "end_training")
    def end_training(original: Callable[[], None]) -> None:
        """Averages the models and prints the summary, before Accelerate destroys the process group."""
        _sync_at_end(run, "end_training()")
        run.end()
        run.leave()
        original()

    end_at_exit = partial(_end_at_exit, weakref.ref(run))
    atexit.register(end_at_exit)  # many programs never call end_training
    run.patches.on_undo(partial(atexit.unregister, end_at_exit))


def _sync_at_end(run: Run, call: str) -> None:
    """Leaves the ranks with one model; ``call`` names the program's call in notices.

    If the models are already averaged, a program may make the call at one rank alone, so that rank must not
    count on the others.
    """
    if run.averaging.in_sync:
        run.averaging.sync_if_all(call)
    else:
        run.averaging.sync_unless_emergency()


def _end_at_exit(run_ref: weakref.ref[Run]) -> None:
    """Prints the summary of a run that still exists, and says if the ranks' models differ."""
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
        """Steps the scheduler, except after an extra step, which other ranks may not take."""
        if not run.is_late:
            original(*args, **kwargs)

    def step_on_mean(original: Callable[..., None], metrics: float, *args: object, **kwargs: object) -> None:
        """Steps `ReduceLROnPlateau` with the mean of the ranks' metrics, if all ranks call it."""
        if run.states and run.averaging.all_ranks_arrive("scheduler.step()", purpose="scheduler"):
            local_metric = torch.as_tensor(metrics, dtype=torch.float64).item()
            metrics = fmean(run.gather(local_metric))
        original(metrics, *args, **kwargs)

    @run.patches.around(accelerator, "prepare_scheduler")
    def prepare_scheduler(original: Callable[..., AcceleratedScheduler], scheduler: object) -> object:
        """Replaces the ``step`` of the prepared scheduler where the run needs that."""
        wrapper = original(scheduler)
        if wrapper is scheduler:  # it was prepared before
            return wrapper
        takes_metric = isinstance(wrapper.scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)
        if takes_metric and run.is_local and run.members is None:
            run.patches.wrap(wrapper, "step", step_on_mean)
        if run.has_extra_steps:
            run.patches.wrap(wrapper, "step", skip_extra_steps)
        return wrapper


def _enter_accelerates_local_sgd(original: Callable[..., object], context: AccelerateLocalSGD) -> object:
    """Turns the averaging of Accelerate's own `LocalSGD` off if the Accelerator has that of dance."""
    run = getattr(context.accelerator, "_dance_attachment", None) if context.enabled else None
    if run is not None and run.is_local:
        run.notices.warn_once(
            f"Accelerate's LocalSGD(local_sgd_steps={context.local_sgd_steps}) is ignored, since the "
            "option every sets the interval; remove it, and call wait_for_everyone() where it ended"
        )
        run.patches.set(context, "step", lambda: None)
        run.patches.set(context, "_sync_and_avg_model_params", context.accelerator.wait_for_everyone)
    return original(context)


def _intercept_accelerates_local_sgd(patches: PatchSet) -> None:
    patches.wrap(AccelerateLocalSGD, "__enter__", _enter_accelerates_local_sgd)


_ACCELERATES_LOCAL_SGD = SharedPatch(_intercept_accelerates_local_sgd)


class _Checkpointing:
    """Adds each rank's file to the checkpoints, and averages before a model is saved and at barriers."""

    def __init__(self, accelerator: Accelerator, run: Run) -> None:
        self._accelerator = accelerator
        self._run = run
        self._loaded_folder = ""
        self._saving = Flag()  # true within `with self._saving`
        run.patches.on_undo(accelerator.register_load_state_pre_hook(self._before_load).remove)
        run.patches.on_undo(accelerator.register_save_state_pre_hook(self._before_save).remove)
        run.patches.wrap(accelerator, "load_state", self._load_state)
        run.patches.wrap(accelerator, "save_state", self._save_state)
        run.patches.wrap(accelerator, "get_state_dict", self._get_state_dict)
        if run.is_local and run.members is None:
            run.patches.wrap(accelerator, "wait_for_everyone", self._wait_for_everyone)

    def _is_sharded_by_program(self) -> bool:
        """Returns whether the program has sharded a model itself, so that Accelerate cannot save it."""
        return not self._accelerator.is_fsdp2 and any(map(sharded.is_sharded, self._run.models))

    def _collect_parts(self) -> checkpoints.TrainerParts:
        """Returns the objects whose state each rank saves in its own file."""
        accelerator = self._accelerator
        stateful_loaders = [
            loader for loader in accelerator._dataloaders if getattr(loader, "use_stateful_dataloader", False)
        ]
        return checkpoints.TrainerParts(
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
        models.clear()  # Accelerate loads those that remain in the list

    def _before_save(self, models: object, weights: object, folder: str) -> None:
        """Writes this rank's own file into the checkpoint's ``folder``."""
        checkpoints.save_in(folder, self._run, self._collect_parts())

    def _load_state(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Lets Accelerate load a checkpoint, and then loads this rank's own file from the same folder."""
        original(*args, **kwargs)
        checkpoints.resume_from(self._loaded_folder, self._run, self._collect_parts())

    def _save_state(self, original: Callable[..., Path], *args: object, **kwargs: object) -> Path:
        """Averages the models if all ranks save, saves, and removes this rank's outdated files."""
        self._run.averaging.sync_if_all("save_state")
        with self._saving:
            folder = original(*args, **kwargs)
        self._run.record_checkpoint()
        project = self._accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            checkpoints.remove_old(Path(folder), project.total_limit)
        return folder

    def _get_state_dict(
        self, original: Callable[..., dict[str, Any]], model: torch.nn.Module, *args: object, **kwargs: object
    ) -> dict[str, Any]:
        """Returns the whole model's state, after an average unless `save_state` has just made one."""
        if not self._saving:
            self._run.averaging.sync_if_all("saving the model")
        if not self._accelerator.is_fsdp2 and sharded.is_sharded(model):
            return sharded.gather_state(model, keeps_state=self._accelerator.is_local_main_process)
        return original(model, *args, **kwargs)

    def _wait_for_everyone(self, original: Callable[[], None]) -> None:
        """Averages at a barrier of the program. The barrier in `save_state` is skipped in an emergency."""
        averaging = self._run.averaging
        if not self._saving:
            averaging.sync_unless_emergency()
        elif averaging.is_emergency():
            return
        original()
