"""The adapter for `transformers.Trainer` and its subclasses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR
from transformers.training_args import ParallelMode

from dance.integrations import checkpoints, report, sharded
from dance.integrations.callbacks import DanceCallback, MembersCallback, is_own_work, parts_of
from dance.integrations.gathers import watch_collectives
from dance.integrations.loaders import Loaders
from dance.integrations.patching import around, before, check_library
from dance.integrations.preparing import enter, prepare_without_traffic
from dance.integrations.run import Run

_NEEDED = (
    "_save",
    "_save_checkpoint",
    "_save_optimizer_and_scheduler",
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_maybe_log_save_evaluate",
    "_get_output_dir",
    "store_flos",
    "set_initial_training_values",
    "gather_function",
)


def install(trainer: Any, run: Run) -> None:
    """Attaches to the model that ``trainer.train`` will prepare."""
    accelerator = trainer.accelerator
    if accelerator.num_processes > 1 or run.members is not None:
        _check(trainer, run)
    if not enter(accelerator, run):
        return
    callback = (DanceCallback if run.members is None else MembersCallback)(trainer, run)
    prepare_without_traffic(accelerator, run, lambda model: None)
    trainer.callback_handler.callbacks.insert(1, callback)  # after the one that decides when to save and stop
    _save_and_resume(trainer, run, callback)

    @around(trainer, "log")
    def log(former: Callable[..., Any], logs: dict[str, Any], *args: Any, **options: Any) -> None:
        if "loss" in logs or "train_loss" in logs:
            texts = all(each in report.TAKE_TEXTS for each in trainer.args.report_to or ())
            logs = logs | report.logged(run.stats(), texts=texts)
        former(logs, *args, **options)

    if run.members is None:
        _divide_data(trainer, run)
        if run.is_local:
            _keep_steps_local(trainer, run, callback)
            _stop_together(trainer, run, callback)


def _check(trainer: Any, run: Run) -> None:
    check_library("transformers", trainer, _NEEDED)
    if run.has_extra_steps:
        check_library("transformers", trainer, ("_clip_grad_norm", "get_batch_samples"))
    if any(each.__module__.startswith("trl.") for each in type(trainer).__mro__):
        check_library("trl")
    if run.members is not None and trainer.args.max_steps <= 0:
        raise ValueError("attach: with members all nodes must end at the same step; set max_steps")
    sharded.adopt(trainer.model, is_local=run.is_local)


def _save_and_resume(trainer: Any, run: Run, callback: DanceCallback) -> None:
    before(trainer, "_load_from_checkpoint", lambda: sharded.adopt(trainer.model, is_local=run.is_local))
    before(trainer, "save_model", partial(run.sync_if_all, "save_model"))

    @around(trainer, "_save_checkpoint")
    def save_checkpoint(former: Callable[..., Any], model: Any, trial: Any) -> None:
        callback.sync()
        former(model, trial)
        args, state = trainer.args, trainer.state
        if not args.should_save:
            latest = Path(trainer._get_output_dir(trial), f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")
            checkpoints.remove_old(latest, args.save_total_limit, state.best_global_step)

    @around(trainer, "_save")
    def save_model(former: Callable[..., Any], output_dir: Any = None, state_dict: Any = None) -> None:
        by_library = getattr(trainer, "is_distributed_loading_by_transformers", False)
        if state_dict is None and not by_library and is_own_work(trainer):
            state_dict = sharded.whole_state(trainer.model, keeps=trainer.args.should_save)
        former(output_dir, state_dict=state_dict)

    @around(trainer, "_save_optimizer_and_scheduler")
    def save(former: Callable[..., Any], folder: str) -> None:
        checkpoints.save_in(folder, run, parts_of(trainer))
        former(folder)

    @around(trainer, "_load_optimizer_and_scheduler")
    def load(former: Callable[..., Any], folder: str | None) -> None:
        callback.checkpoint = folder
        former(folder)


def _divide_data(trainer: Any, run: Run) -> None:
    loaders, accelerator = Loaders(trainer.accelerator, run), trainer.accelerator
    loaders.trains = False
    objects = trainer.args.eval_use_gather_object
    trainer.gather_function = partial(accelerator.gather_for_metrics, use_gather_object=objects)

    @around(trainer, "get_train_dataloader")
    def get_train_dataloader(former: Callable[..., Any]) -> Any:
        loaders.trains = True
        try:
            loader = former()
        finally:
            loaders.trains = False
        for name in ("eval_strategy", "save_strategy") if loaders.has_own_stream else ():
            if getattr(trainer.args, name) == "epoch":
                raise ValueError(
                    "attach: the ranks have different streams, whose epochs may end at different steps; set "
                    f"{name}='steps'"
                )
        return loader


def _keep_steps_local(trainer: Any, run: Run, callback: DanceCallback) -> None:
    """Removes the trainer's own collectives from a step, each of which would wait for the slow link.

    Between rounds a rank counts tokens and logs its loss as if all others had its values.
    """
    accelerator, world = trainer.accelerator, trainer.accelerator.num_processes
    if accelerator.use_seedable_sampler:  # shuffles alike at all ranks without a broadcast in each epoch
        accelerator.rng_types = []
    watch_collectives(accelerator, run, lambda: callback.is_training)

    def together(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        callback.sync()
        was_training, callback.is_training = callback.is_training, False
        try:
            return former(*args, **options)
        finally:
            callback.is_training = was_training
            run.restart_count()

    for name in ("evaluate", "predict"):
        around(trainer, name)(together)

    @around(trainer, "store_flos")
    def store_flos(former: Callable[..., Any]) -> None:
        trainer.state.total_flos += world * trainer.current_flos
        trainer.current_flos = 0

    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        around(trainer, "_sync_replicated_trainable_parameters")(
            lambda former, model: _average_within_site(model, accelerator)
        )

    # The trainer gathers the loss that it logs if its arguments say that there are several ranks.
    kind = type(trainer.args)
    undistributed = type(kind.__name__, (kind,), {"parallel_mode": ParallelMode.NOT_DISTRIBUTED})

    @around(trainer, "_maybe_log_save_evaluate")
    def log_alone(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        callback.agree_on_actions()
        if trainer.control.should_log and trainer.state.global_step > trainer._globalstep_last_logged:
            trainer.args.__class__ = undistributed
        try:
            former(*args, **options)
        finally:
            trainer.args.__class__ = kind

    @around(trainer, "log")
    def log(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        is_own_loss = type(trainer.args) is undistributed
        trainer.args.__class__ = kind  # the loss is known, and evaluation and saving follow
        former(*args, **options)
        if is_own_loss:
            callback.agree_on_actions()


def _average_within_site(model: torch.nn.Module, accelerator: Any) -> None:
    """Keeps the parameters that were added after sharding, such as LoRA's, equal within the site."""
    site = sharded.site_of(model)
    assert site is not None

    def average(parameter: Any) -> None:
        if accelerator.sync_gradients:
            dist.all_reduce(parameter.grad.div_(site.size()), group=site)

    for each in model.parameters():
        if each.requires_grad and not hasattr(each, "device_mesh"):
            dist.broadcast(each.detach(), dist.get_global_rank(site, 0), group=site)
            if not vars(each).get("_dance_is_averaged"):
                vars(each)["_dance_is_averaged"] = True
                each.register_post_accumulate_grad_hook(average)  # type: ignore[no-untyped-call]


def _stop_together(trainer: Any, run: Run, callback: DanceCallback) -> None:
    """With ``enable_jit_checkpoint``, makes SIGTERM at any rank save and stop all ranks at one step."""
    for each in trainer.callback_handler.callbacks:
        if (manager := getattr(each, "jit_manager", None)) is not None:
            callback.listens = True
            around(manager, "_enable_checkpoint")(
                lambda former: run.interrupt("should_save should_training_stop") or former()
            )
