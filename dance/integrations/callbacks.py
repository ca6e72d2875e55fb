"""The callbacks through which a `transformers.Trainer` drives a `Run`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any

from transformers import TrainerCallback

from dance.integrations import checkpoints, sharded
from dance.integrations.extra_batches import draw_extra_batches
from dance.integrations.patching import around
from dance.integrations.run import Run

_ACTIONS = ("should_evaluate", "should_save", "should_training_stop", "should_epoch_stop")


class DanceCallback(TrainerCallback):  # type: ignore[misc]
    """Notifies the run at the start of training, after each step and at the end.

    Attributes:
        checkpoint: The folder that training is about to resume from.
        is_training: False also during an evaluation, in which all gathers are real.
        listens: Whether a signal may interrupt the run.
    """

    def __init__(self, trainer: Any, run: Run) -> None:
        self._trainer, self._run = trainer, run
        self.checkpoint: str | None = None
        self.is_training = self.listens = self._is_steered = False
        self._extra_batches: Iterator[Any] | None = None
        self._common: set[str] = set()  # the actions after this step that are known to be those of all ranks

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer, run = self._trainer, self._run
        _check_same_schedule(run, args, state)
        sharded.adopt(trainer.model, is_local=run.is_local)
        model = trainer.model if run.is_local else trainer.model_wrapped
        if run.is_local or model not in run.models:
            run.clear()
            run.add(model, state.max_steps)
        run.add_optimizer(self._optimizer(), run.sync if run.members is None else lambda: None)
        checkpoint, self.checkpoint = self.checkpoint, None
        if checkpoint is not None:
            checkpoints.resume_from(checkpoint, run, parts_of(trainer))
        callbacks = trainer.callback_handler.callbacks
        self._is_steered = run.is_local and run.members is None and any(map(_may_steer, callbacks))
        if self.listens or self._is_steered:
            run.listen()
        self.is_training = True
        self._extra_batches = None

    def _end_step(self) -> None:
        """Tells the run of the trainer's step, and trains on while its message is late."""
        scaler = self._trainer.accelerator.scaler
        self._run.stepped(scaler)
        while self._run.is_late:
            self._take_extra_step()
            self._run.stepped(scaler)

    def _take_extra_step(self) -> None:
        """Takes an optimizer step that the trainer's counters and its scheduler do not see."""
        trainer = self._trainer
        args = trainer.args
        model = trainer.model_wrapped
        if self._extra_batches is None:
            self._extra_batches = draw_extra_batches(trainer.callback_handler.train_dataloader)
        count = args.gradient_accumulation_steps
        batches, num_items = trainer.get_batch_samples(self._extra_batches, count, args.device)
        trainer.current_gradient_accumulation_steps = count
        for index, batch in enumerate(batches):
            trainer.accelerator.sync_gradients = index == count - 1
            trainer.training_step(model, batch, num_items)
        if args.max_grad_norm > 0:
            trainer._clip_grad_norm(model)
        trainer.callback_handler.on_pre_optimizer_step(args, trainer.state, trainer.control)
        trainer.optimizer.step()
        trainer.callback_handler.on_optimizer_step(args, trainer.state, trainer.control)
        model.zero_grad()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._end_step()
        for action in (self._run.interruption() or "").split():
            setattr(control, action, True)
        if self._run.done:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
        self._common = _actions(control)

    def agree_on_actions(self) -> None:
        """Postpones what callbacks have asked for at some ranks only, to a step at which all ranks do it."""
        control, run = self._trainer.control, self._run
        asked = sorted(_actions(control) - self._common) if self._is_steered else []
        if asked and not run.all_come("a callback", " ".join(asked)):
            run.interrupt(" ".join(asked))
            for action in asked:
                setattr(control, action, False)
        self._common = _actions(control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._common = _actions(control)
        if control.should_training_stop:  # before the best model is loaded
            self.sync()

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.sync()
        self.is_training = False
        self._extra_batches = None
        self._run.end()

    def sync(self) -> None:
        """Averages the models, with the weights that an optimizer with an evaluation mode has for that."""
        optimizer = self._optimizer()
        if self._run.is_local and self.is_training and callable(getattr(optimizer, "eval", None)):
            optimizer.eval()  # the next step calls train()
        self._run.sync()

    def _optimizer(self) -> Any:
        optimizer = self._trainer.optimizer
        while hasattr(optimizer, "accelerator_state"):  # each train() wraps it once more
            optimizer = optimizer.optimizer
        return optimizer


class MembersCallback(DanceCallback):
    """Keeps the trainer of a node at the step of the run, which differs from its own after a regrouping."""

    def __init__(self, trainer: Any, run: Run) -> None:
        super().__init__(trainer, run)
        args, node = trainer.args, run.members.node
        if node:  # nodes may share a disk
            args.output_dir = os.path.join(args.output_dir, f"node-{node:04}")
        args.data_seed = (args.seed if args.data_seed is None else args.data_seed) + node
        trainer.accelerator.dataloader_config.data_seed = args.data_seed
        self._round, self._has_ended = 0, False

        @around(trainer, "set_initial_training_values")
        def values(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
            epochs, *rest = former(*args, **options)
            return epochs + 1, *rest  # a regrouping may cost a step; max_steps ends the run

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._has_ended:
            raise ValueError("attach: this node has left its members; make new ones, and a new trainer")
        super().on_train_begin(args, state, control)
        self._round = self._run.states[0].round if state.global_step else 0
        self._follow_rounds(state)

    def _follow_rounds(self, state: Any) -> None:
        """In a new round, sets the trainer and its scheduler to the step at which that round began."""
        trainer, [local] = self._trainer, self._run.states
        if self._round == local.round or self._run.is_tuned:
            return
        self._round, missed = local.round, local.round * local.every - state.global_step
        state.global_step += missed
        trainer._globalstep_last_logged += missed  # the logged loss is a mean over the steps taken here
        for _ in range(0 if hasattr(trainer.lr_scheduler, "patience") else missed):  # or it needs a metric
            trainer.lr_scheduler.step()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._end_step()
        was_last = state.global_step >= state.max_steps
        self._follow_rounds(state)
        control.should_training_stop &= not was_last
        if state.global_step >= state.max_steps or self._run.done:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
            super().sync()

    def sync(self) -> None:
        """Does nothing: a node saves and evaluates its own model, without waiting for the others."""

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        super().on_train_end(args, state, control)
        self._has_ended = True
        self._run.members.close()


def _actions(control: Any) -> set[str]:
    return {each for each in _ACTIONS if getattr(control, each)}


def _may_steer(callback: Any) -> bool:
    """Returns whether ``callback`` has code of the program that may act on a rank's own loss or clock."""
    modules = (getattr(getattr(callback, each, None), "__module__", "") for each in ("on_step_end", "on_log"))
    return any(not each.startswith(("transformers.", __name__)) for each in modules)


def _check_same_schedule(run: Run, args: Any, state: Any) -> None:
    """Raises ValueError if the ranks would stop, evaluate or save at different steps."""
    own = {"max_steps": state.max_steps, "the step to resume from": state.global_step}
    for kind in ("eval", "save"):
        strategy = getattr(args, f"{kind}_strategy")
        own[f"{kind}_strategy"] = getattr(strategy, "value", strategy)
        own[f"{kind}_steps"] = getattr(state, f"{kind}_steps") if strategy == "steps" else None
    found = run.gather(own) if run.is_local else [own]
    for name in own:
        if any(each[name] != own[name] for each in found):
            raise ValueError(
                f"attach: the ranks differ in {name}: {', '.join(str(each[name]) for each in found)}; set it "
                "alike at all ranks"
            )


def is_own_work(trainer: Any) -> bool:
    """Returns whether the model was sharded before the trainer got it, which then cannot resume it."""
    return not trainer.is_fsdp_enabled and sharded.is_sharded(trainer.model)


def parts_of(trainer: Any) -> checkpoints.Parts:
    scaler, has_optimizers = trainer.accelerator.scaler, not is_own_work(trainer)
    return checkpoints.Parts([trainer.optimizer], scaler, [trainer.lr_scheduler], has_optimizers)
