"""The adapter for `transformers.Trainer` and its subclasses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator
from transformers import Trainer
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR
from transformers.training_args import ParallelMode

from dance.base.patching import PatchSet
from dance.distributed.engine.bypass import bypass
from dance.integrations import checkpoints, sharded
from dance.integrations.callbacks import DanceCallback, MembersCallback, collect_parts, is_sharded_by_program
from dance.integrations.gathers import Gathers
from dance.integrations.loaders import Loaders
from dance.integrations.patching import check_library
from dance.integrations.preparing import Preparation, set_up_accelerator
from dance.integrations.run import Run
from dance.integrations.transformers_division import read_division

_TOKEN_COUNTERS = ("_get_num_items_in_batch", "_track_num_input_tokens")
_REQUIRED_ATTRIBUTES = (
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


def install(trainer: Trainer, run: Run) -> None:
    """Attaches to the model that ``trainer.train`` will prepare."""
    accelerator = trainer.accelerator
    if accelerator.num_processes > 1 or run.members is not None:
        _check_trainer(trainer, run)
    has_peers = set_up_accelerator(accelerator, run)
    if not has_peers:
        return
    if run.members is None:
        callback = DanceCallback(trainer, run)
    else:
        callback = MembersCallback(trainer, run, run.members)
    # This keeps Accelerate from broadcasting the model and, under local SGD, from averaging its gradients.
    Preparation(accelerator, run, on_prepared=lambda model: None)  # the callback adds the model
    # The callback follows the one that decides when to save and stop.
    run.patches.insert(trainer.callback_handler, "callbacks", 1, callback)
    run.patches.after(trainer.callback_handler, "on_train_end", callback.end_run)
    _save_and_resume(trainer, run, callback)

    @run.patches.around(trainer, "train")
    def train(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Trains, and after Ctrl-C keeps a following save from waiting for the other ranks."""
        run.check_optimizer(trainer.optimizer)  # before Accelerate fails to read its state
        try:
            return original(*args, **kwargs)
        except KeyboardInterrupt:  # it finds the ranks at different steps
            run.averaging.is_alone = True
            raise

    if run.members is None:
        _divide_data(trainer, run)
        if run.is_local:
            # Notes weights that callbacks have swapped in, such as a moving average, so that they are
            # averaged uncompressed.
            run.patches.after(trainer.callback_handler, "on_epoch_begin", run.averaging.find_swaps)
            _keep_steps_local(trainer, run, callback)
            _evaluate_together(trainer, run, callback)
            _log_own_loss(trainer, run, callback)
            _stop_together(trainer, run, callback)


def _check_trainer(trainer: Trainer, run: Run) -> None:
    """Raises ValueError if the adapter cannot work with ``trainer``, and prepares a sharded model."""
    check_library("transformers", trainer, _REQUIRED_ATTRIBUTES)
    if run.has_extra_steps:
        check_library("transformers", trainer, ("_clip_grad_norm", "get_batch_samples"))
    if any(cls.__module__.startswith("trl.") for cls in type(trainer).__mro__):
        check_library("trl")
    if run.members is not None and trainer.args.max_steps <= 0:
        raise ValueError("attach: with members all nodes must end at the same step; set max_steps")
    sharded.prepare_if_sharded(trainer.model, is_local=run.is_local)


def _save_and_resume(trainer: Trainer, run: Run, callback: DanceCallback) -> None:
    """Adds each rank's file to the checkpoints, and averages before a model is saved."""
    run.patches.before(
        trainer,
        "_load_from_checkpoint",
        lambda: sharded.prepare_if_sharded(trainer.model, is_local=run.is_local),
    )
    run.patches.before(trainer, "save_model", partial(run.averaging.sync_if_all, "save_model"))

    @run.patches.around(trainer, "_save_checkpoint")
    def save_checkpoint(original: Callable[..., None], model: torch.nn.Module, trial: object) -> None:
        """Averages and saves; a rank at which the trainer removes no old checkpoints does so here."""
        callback.sync("a checkpoint")
        original(model, trial)
        if not trainer.args.should_save:
            state = trainer.state
            latest_folder = Path(
                trainer._get_output_dir(trial), f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}"
            )
            checkpoints.remove_old(latest_folder, trainer.args.save_total_limit, state.best_global_step)

    @run.patches.around(trainer, "_save")
    def save_model(
        original: Callable[..., None], output_dir: str | None = None, state_dict: object = None
    ) -> None:
        """Saves the model, after gathering it if the program has sharded it without the trainer."""
        if state_dict is None and not _is_sharded_by_transformers(trainer) and is_sharded_by_program(trainer):
            state_dict = sharded.gather_state(trainer.model, keeps_state=trainer.args.should_save)
        original(output_dir, state_dict=state_dict)

    @run.patches.around(trainer, "_save_optimizer_and_scheduler")
    def save_optimizer(original: Callable[..., None], folder: str) -> None:
        """Also writes this rank's own file into the checkpoint."""
        checkpoints.save_in(folder, run, collect_parts(trainer))
        original(folder)

    @run.patches.around(trainer, "_load_optimizer_and_scheduler")
    def load_optimizer(original: Callable[..., None], folder: str | None) -> None:
        """Notes the checkpoint, from which the callback loads this rank's file when training begins."""
        callback.checkpoint = folder
        original(folder)


def _is_sharded_by_transformers(trainer: Trainer) -> bool:
    """Returns whether transformers has sharded the model while loading it."""
    return getattr(trainer, "is_distributed_loading_by_transformers", False)


def _divide_data(trainer: Trainer, run: Run) -> None:
    """Lets every rank read its batches itself, and use all data of its own."""
    accelerator = trainer.accelerator
    loaders = Loaders(accelerator, run)
    loaders.purpose = "evaluation"
    # The trainer has kept the method that `Loaders` has just replaced.
    gather = partial(accelerator.gather_for_metrics, use_gather_object=trainer.args.eval_use_gather_object)
    run.patches.set(trainer, "gather_function", gather)

    @run.patches.around(trainer, "train")
    def train(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Reads how the checkpoint's run has divided its data, before the trainer prepares its loader."""
        checkpoint = args[0] if args else kwargs.get("resume_from_checkpoint")
        run.division = read_division(trainer, run, checkpoint)
        return original(*args, **kwargs)

    @run.patches.around(trainer, "get_train_dataloader")
    def get_train_dataloader(original: Callable[[], object]) -> object:
        """Prepares the loader as one for training, and refuses epochs that may differ between ranks."""
        loaders.purpose = "training"
        try:
            loader = original()
        finally:
            loaders.purpose = "evaluation"
        for name in ("eval_strategy", "save_strategy"):
            if loaders.has_own_stream and getattr(trainer.args, name) == "epoch":
                raise ValueError(
                    "attach: the ranks have different streams, whose epochs may end at different steps; set "
                    f"{name}='steps'"
                )
        return loader


def _keep_steps_local(trainer: Trainer, run: Run, callback: DanceCallback) -> None:
    """Removes the trainer's own collectives from a step, each of which would wait for the slow link.

    Between rounds a rank counts tokens and operations as if all others had its values.
    """
    accelerator = trainer.accelerator
    if accelerator.use_seedable_sampler:  # shuffles alike at all ranks without a broadcast in each epoch
        run.patches.set(accelerator, "rng_types", [])
    gathers = Gathers(accelerator, run, is_training=lambda: callback.is_training)

    def count_tokens(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Runs a method that counts tokens, with its gathers answered within the site."""
        with gathers.bookkeeping:
            return original(*args, **kwargs)

    for name in _TOKEN_COUNTERS:
        if hasattr(trainer, name):  # or else its gathers reach all ranks
            run.patches.wrap(trainer, name, count_tokens)

    @run.patches.around(trainer, "store_flos")
    def store_flos(original: Callable[[], None]) -> None:
        """Adds up the floating-point operations as if every rank had done as many as this one."""
        trainer.state.total_flos += accelerator.num_processes * trainer.current_flos
        trainer.current_flos = 0

    if _is_sharded_by_transformers(trainer):
        run.patches.wrap(
            trainer,
            "_sync_replicated_trainable_parameters",
            lambda original, model: _average_within_site(model, accelerator),
        )


def _evaluate_together(trainer: Trainer, run: Run, callback: DanceCallback) -> None:
    """Averages the models before an evaluation or a prediction, whose gathers reach all ranks."""

    def evaluate(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        callback.sync("an evaluation")
        was_training = callback.is_training
        callback.is_training = False
        try:
            return original(*args, **kwargs)
        finally:
            callback.is_training = was_training

    run.patches.wrap(trainer, "evaluate", evaluate)
    run.patches.wrap(trainer, "predict", evaluate)


def _log_own_loss(trainer: Trainer, run: Run, callback: DanceCallback) -> None:
    """Lets each rank log its own loss.

    The trainer gathers the loss if the property ``parallel_mode`` of its arguments says that there are
    several ranks. So the arguments have another class until the loss is known.
    """
    args_class = type(trainer.args)
    undistributed_class = type(
        args_class.__name__, (args_class,), {"parallel_mode": ParallelMode.NOT_DISTRIBUTED}
    )
    class_swap = PatchSet()
    is_loss_due = False

    @run.patches.around(trainer, "_maybe_log_save_evaluate")
    def log_save_evaluate(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Lets the ranks agree on what follows this step, and hides the others while the loss is read."""
        nonlocal is_loss_due
        callback.agree_on_actions()
        is_loss_due = (
            trainer.control.should_log and trainer.state.global_step > trainer._globalstep_last_logged
        )
        with class_swap:
            if is_loss_due:
                class_swap.set_class(trainer.args, undistributed_class)
            original(*args, **kwargs)

    @run.patches.around(trainer, "log")
    def log(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Restores the class of the arguments, logs, and lets the ranks agree on callbacks' requests."""
        nonlocal is_loss_due
        class_swap.undo()
        original(*args, **kwargs)
        if is_loss_due:  # callbacks have seen it, and evaluation and saving follow
            is_loss_due = False
            callback.agree_on_actions()


def _average_within_site(model: torch.nn.Module, accelerator: Accelerator) -> None:
    """Keeps the parameters that were added after sharding, such as LoRA's, equal within the site.

    `bypass` keeps dance from intercepting these collectives.
    """
    site = sharded.find_site_group(model)
    assert site is not None

    def average_grad(param: torch.Tensor) -> None:
        """Averages the gradient of ``param`` over the site, after the last batch of a step."""
        if accelerator.sync_gradients and param.grad is not None:
            param.grad.div_(site.size())
            with bypass():
                dist.all_reduce(param.grad, group=site)

    for param in model.parameters():
        if not param.requires_grad or sharded.is_dtensor(param):
            continue
        with bypass():
            dist.broadcast(param.detach(), dist.get_global_rank(site, 0), group=site)
        if not vars(param).get("_dance_is_averaged"):
            vars(param)["_dance_is_averaged"] = True
            param.register_post_accumulate_grad_hook(average_grad)  # type: ignore[no-untyped-call]


def _stop_together(trainer: Trainer, run: Run, callback: DanceCallback) -> None:
    """With ``enable_jit_checkpoint``, makes SIGTERM at any rank save and stop all ranks at one step."""

    def enable_checkpoint(original: Callable[[], None]) -> None:
        """Asks all ranks to save and stop; outside of training it leaves the signal to transformers."""
        # The callback sets these flags of `TrainerControl` at all ranks, after the same step.
        if not run.interrupt("should_save should_training_stop"):
            original()

    for other_callback in trainer.callback_handler.callbacks:
        jit_manager = getattr(other_callback, "jit_manager", None)
        if jit_manager is not None:
            callback.handles_signals = True
            run.patches.wrap(jit_manager, "_enable_checkpoint", enable_checkpoint)
