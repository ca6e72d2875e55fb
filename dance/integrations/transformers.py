"""The adapter for `transformers.Trainer` and its subclasses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from accelerate.utils import recursively_apply
from transformers import TrainerCallback
from transformers.training_args import ParallelMode

from dance.integrations.accelerate import is_distributed, prepare_without_traffic
from dance.integrations.attachment import Attachment, around, sync_before


def install(trainer: Any, attachment: Attachment) -> None:
    """Attaches to the model that ``trainer.train`` will prepare."""
    if not is_distributed(trainer.accelerator):
        return
    callback = DanceCallback(trainer, attachment)
    prepare_without_traffic(trainer.accelerator, attachment, lambda model: None)
    trainer.callback_handler.callbacks.insert(1, callback)  # after the one that decides when to save and stop

    @around(trainer, "_save_optimizer_and_scheduler")
    def save(former: Callable[..., Any], folder: str) -> None:
        attachment._save_in(folder, [trainer.optimizer], trainer.accelerator.scaler)
        former(folder)

    @around(trainer, "_load_optimizer_and_scheduler")
    def load(former: Callable[..., Any], folder: str | None) -> None:
        callback.checkpoint = folder
        former(folder)

    if attachment.is_local:
        _keep_steps_local(trainer, callback)
        sync_before(trainer, ("evaluate", "predict", "save_model"), attachment)


class DanceCallback(TrainerCallback):  # type: ignore[misc]
    """Notifies the attachment at the start of training, after each step and at the end."""

    def __init__(self, trainer: Any, attachment: Attachment) -> None:
        self._trainer, self._attachment = trainer, attachment
        self.checkpoint: str | None = None
        self.is_alone = False  # whether this rank is between rounds, and gathers only its own values

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer, attachment = self._trainer, self._attachment
        if attachment.is_local or not any(
            each.module.owns(trainer.model_wrapped) for each in attachment.states
        ):
            attachment._clear()
            attachment._add(trainer.model if attachment.is_local else trainer.model_wrapped, state.max_steps)
        checkpoint, self.checkpoint = self.checkpoint, None
        if checkpoint is not None:
            attachment._resume_from(checkpoint, [trainer.optimizer], trainer.accelerator.scaler)
        self.is_alone = attachment.is_local

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._attachment._stepped(self._trainer.accelerator.scaler)
        if self._attachment.done:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_training_stop:  # before the best model is loaded
            self._attachment.sync()

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._attachment.sync()
        self.is_alone = False

    @contextmanager
    def together(self) -> Iterator[None]:
        """Context in which all ranks take part in gathers."""
        before, self.is_alone = self.is_alone, False
        try:
            yield
        finally:
            self.is_alone = before


def _keep_steps_local(trainer: Any, callback: DanceCallback) -> None:
    """Removes the small collectives of a training step, each of which would wait for the slow link.

    Between rounds a rank counts tokens and logs its loss as if all others had its values.
    """
    accelerator, world = trainer.accelerator, trainer.accelerator.num_processes
    if accelerator.use_seedable_sampler:  # shuffles alike at all ranks without a broadcast in each epoch
        accelerator.rng_types = []

    @around(accelerator, "gather")
    def gather(former: Callable[..., Any], tensors: Any) -> Any:
        if not callback.is_alone:
            return former(tensors)
        return recursively_apply(lambda each: each.detach().repeat(world, *[1] * (each.dim() - 1)), tensors)

    @around(accelerator, "reduce")
    def reduce(former: Callable[..., Any], tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if not callback.is_alone:
            return former(tensor, reduction, scale)
        return recursively_apply(lambda each: each * world if reduction == "sum" else each.clone(), tensor)

    def together(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        with callback.together():
            return former(*args, **options)

    for name in ("evaluate", "predict"):
        around(trainer, name)(together)

    @around(trainer, "store_flos")
    def store_flos(former: Callable[..., Any]) -> None:
        trainer.state.total_flos += world * trainer.current_flos
        trainer.current_flos = 0

    # The trainer gathers the loss that it logs if its arguments say that there are several ranks.
    kind = type(trainer.args)
    undistributed = type(kind.__name__, (kind,), {"parallel_mode": ParallelMode.NOT_DISTRIBUTED})

    @around(trainer, "_maybe_log_save_evaluate")
    def log_alone(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        if trainer.control.should_log and trainer.state.global_step > trainer._globalstep_last_logged:
            trainer.args.__class__ = undistributed
        try:
            former(*args, **options)
        finally:
            trainer.args.__class__ = kind

    @around(trainer, "log")
    def log(former: Callable[..., Any], *args: Any, **options: Any) -> None:
        trainer.args.__class__ = kind  # the loss is known, and evaluation and saving follow
        former(*args, **options)
