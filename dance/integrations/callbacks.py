"""The callbacks through which a `transformers.Trainer` drives a `Run`.

An *action* is a flag of `TrainerControl`, such as ``should_save``. A run is *steered* if the program's own
callbacks may set such flags, possibly at some ranks only.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from dance.distributed.members import Members
from dance.integrations import checkpoints, report, sharded
from dance.integrations.extra_batches import draw_extra_batches
from dance.integrations.members import MainProcess
from dance.integrations.run import Run
from dance.integrations.synchronous.node import unwrap_optimizer
from dance.integrations.transformers_members import keep_main_process, save_checkpoints_here
from dance.integrations.turns import Turns

_STEERING_EVENTS = ("on_step_end", "on_epoch_end", "on_log")
_ACTIONS = ("should_evaluate", "should_save", "should_training_stop", "should_epoch_stop")


class DanceCallback(TrainerCallback):  # type: ignore[misc]
    """Notifies the run at the start of training, after each step and at the end.

    Attributes:
        checkpoint: The folder that training is about to resume from.
        is_training: False also during an evaluation, whose gathers must reach all ranks.
        handles_signals: Whether a signal may interrupt the run.
    """

    def __init__(self, trainer: Trainer, run: Run) -> None:
        self.checkpoint: str | None = None
        self.is_training = False
        self.handles_signals = False
        self._trainer = trainer
        self._run = run
        self._is_steered = False  # whether code of the program may stop, evaluate or save at some ranks
        self._extra_batches: Iterator[object] | None = None
        self._agreed_actions: set[str] = set()  # those after this step that all ranks are known to take

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Adds the model and the optimizer to the run, and loads this rank's file if training resumes."""
        trainer = self._trainer
        run = self._run
        if run.is_local:
            _check_same_schedule(run, args, state)
        # This lets a sharded model load whole tensors, and under local SGD separates its replicas.
        sharded.prepare_if_sharded(trainer.model, is_local=run.is_local)
        model = trainer.model if run.is_local else trainer.model_wrapped
        if run.is_local or model not in run.models:
            run.clear()
            run.add_model(model, state.max_steps)
        run.add_optimizer(unwrap_optimizer(self._trainer.optimizer), self._after_optimizer_eval)
        checkpoint = self.checkpoint
        self.checkpoint = None
        if checkpoint is not None:
            checkpoints.resume_from(checkpoint, run, collect_parts(trainer))
        if run.is_local and run.members is None:
            self._inspect_callbacks()
        if self.handles_signals or self._is_steered:
            run.listen()
        self.is_training = True
        self._extra_batches = None

    def _inspect_callbacks(self) -> None:
        """Finds out whether any rank has code of the program that may act on its loss or its clock."""
        callbacks = self._trainer.callback_handler.callbacks
        handlers = [getattr(callback, event, None) for callback in callbacks for event in _STEERING_EVENTS]
        has_program_code = any(map(_is_program_code, [type(self._trainer).log, *handlers]))
        self._is_steered = any(self._run.gather(has_program_code))

    def _end_step(self) -> None:
        """Tells the run of the trainer's step, and trains on while its message is late."""
        self._run.end_step()
        while self._run.is_late:
            self._take_extra_step()
            self._run.end_step()

    def _take_extra_step(self) -> None:
        """Takes an optimizer step that the trainer's counters and its scheduler do not see."""
        trainer = self._trainer
        args = trainer.args
        model = trainer.model_wrapped
        if self._extra_batches is None:
            self._extra_batches = draw_extra_batches(trainer.callback_handler.train_dataloader)
        num_batches = args.gradient_accumulation_steps
        batches, num_items = trainer.get_batch_samples(self._extra_batches, num_batches, args.device)
        trainer.current_gradient_accumulation_steps = num_batches
        for index, batch in enumerate(batches):
            is_last_batch = index == num_batches - 1
            trainer.accelerator.sync_gradients = is_last_batch
            trainer.training_step(model, batch, num_items)
        if args.max_grad_norm > 0:
            trainer._clip_grad_norm(model)
        trainer.callback_handler.on_pre_optimizer_step(args, trainer.state, trainer.control)
        trainer.optimizer.step()
        trainer.callback_handler.on_optimizer_step(args, trainer.state, trainer.control)
        model.zero_grad()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Ends the step of the run, and sets the actions that all ranks have agreed to take after it."""
        self._end_step()
        reason = self._run.poll_interruption()
        if reason is not None:
            for action in reason.split():  # as `agree_on_actions` has joined them
                setattr(control, action, True)
        if self._run.done:  # it has reached its own limit of steps, or its deadline
            _stop_training(args, control)
        self._agreed_actions = _list_actions(control)

    def on_log(self, *_: object, logs: dict[str, object], **_objects: object) -> None:
        add_to_training_log(
            self._trainer, logs, lambda texts: report.make_log_entries(self._run.stats(), texts=texts)
        )

    def agree_on_actions(self) -> None:
        """Postpones what callbacks have asked for at some ranks only, to a step at which all ranks do it."""
        control = self._trainer.control
        new_actions = _list_actions(control) - self._agreed_actions
        if self._is_steered and new_actions:
            reason = " ".join(sorted(new_actions))
            if not self._run.averaging.all_ranks_arrive("a callback", reason):
                self._run.interrupt(reason)
                for action in new_actions:
                    setattr(control, action, False)
        self._agreed_actions = _list_actions(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Notes the trainer's own actions, which all ranks take, and averages if training stops."""
        self._agreed_actions = _list_actions(control)
        if control.should_training_stop:  # before the best model is loaded
            self.sync("the end of training")

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Averages the models before the program's callbacks see them."""
        self.sync("the end of training")
        self.is_training = False
        self._extra_batches = None

    def end_run(self) -> None:
        """Averages again and ends the run, after ``on_train_end`` of all callbacks.

        Those may have put a moving average into the model, which differs between ranks.
        """
        self._run.averaging.sync_unless_emergency()
        self._run.end()

    def sync(self, call: str) -> None:
        """Averages the models at all ranks; ``call`` names the occasion in notices."""
        self._switch_optimizer_to_eval()
        self._run.averaging.sync_learned(call)  # skips swapped-in weights, such as a moving average

    def _switch_optimizer_to_eval(self) -> None:
        """Lets a schedule-free optimizer put in its weights for evaluation; the next step calls train()."""
        optimizer = unwrap_optimizer(self._trainer.optimizer)
        switch = getattr(optimizer, "eval", None)
        if self._run.is_local and self.is_training and callable(switch):
            switch()

    def _after_optimizer_eval(self) -> None:
        """Averages the weights that a schedule-free optimizer has put in for an evaluation."""
        if self._run.members is None:
            self._run.averaging.sync_unless_emergency()


class MembersCallback(DanceCallback):
    """Keeps a node's trainer at the step of the run, which may jump when nodes leave or join."""

    def __init__(self, trainer: Trainer, run: Run, members: Members) -> None:
        super().__init__(trainer, run)
        self._has_ended = False
        args = trainer.args
        node = members.node
        if node != 0:  # nodes may share a disk
            run.patches.set(args, "output_dir", os.path.join(args.output_dir, f"node-{node:04}"))
        self._last_nodes: tuple[int, ...] = ()
        main_process = MainProcess(trainer.accelerator, members, run.patches)
        run.patches.after(trainer, "train", lambda: main_process.elect(self._last_nodes))
        save_checkpoints_here(trainer, run.patches)
        keep_main_process(run.patches)
        turns = Turns(
            trainer.accelerator, members, run.patches, own_data=run.own_data, is_training=lambda: True
        )

        @run.patches.around(trainer, "get_train_dataloader")
        def take_turns(original: Callable[[], object]) -> object:
            loader = original()
            turns.add(loader)
            return loader

        @run.patches.around(trainer, "set_initial_training_values")
        def add_epoch(original: Callable[..., tuple[int, ...]], *args: object, **kwargs: object) -> object:
            """Plans one epoch more, so that the data cannot run out before ``max_steps``."""
            num_epochs, *other_values = original(*args, **kwargs)
            return num_epochs + 1, *other_values  # a regrouping may cost a step; max_steps ends the run

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Joins the run, and moves the trainer to the step that the other nodes have reached."""
        if self._has_ended:
            raise ValueError("attach: this node has left its members; make new ones, and a new trainer")
        super().on_train_begin(args, state, control)
        self._follow_run(state)

    def _follow_run(self, state: TrainerState) -> None:
        """Sets the trainer and its scheduler to the step of the run."""
        trainer = self._trainer
        missed_steps = self._run.states[0].steps - state.global_step
        state.global_step += missed_steps
        trainer._globalstep_last_logged += missed_steps  # the logged loss is a mean over the steps taken here
        needs_metric = hasattr(trainer.lr_scheduler, "patience")  # as ReduceLROnPlateau does
        if not needs_metric:
            for _ in range(missed_steps):
                trainer.lr_scheduler.step()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Ends the step, and stops with a last average when the run as a whole has reached its end."""
        # A node that has joined at the end of a round first completes that round, which counts no step.
        while self._run.states[0].steps < min(state.global_step, state.max_steps) and not self._run.done:
            self._end_step()
        self._follow_run(state)
        if state.global_step >= state.max_steps or self._run.done:
            _stop_training(args, control)
            self._switch_optimizer_to_eval()
            self._run.sync()

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Tells the other nodes of the checkpoint, if a run can resume from it."""
        if not args.save_only_model:
            self._run.record_checkpoint()

    def sync(self, call: str) -> None:
        """Does nothing: a node saves and evaluates its own model, without waiting for the others."""

    def end_run(self) -> None:
        """Prints the summary, and leaves the other nodes."""
        self._has_ended = True
        self._last_nodes = self._run.states[0].nodes
        self._run.end()
        state = self._trainer.state
        if state.global_step >= state.max_steps:
            self._run.leave(finished=True)
        elif self._run.done:  # as at a deadline, after which the run may be resumed
            self._run.leave()
        else:
            self._run.leave(finished=False)


def add_to_training_log(
    trainer: Trainer, logs: dict[str, object], make_entries: Callable[..., dict[str, object]]
) -> None:
    """Adds the statistics of a run to the ``logs`` of ``on_log``, unless those are of an evaluation."""
    if "loss" in logs or "train_loss" in logs:
        takes_texts = all(tracker in report.TEXT_TRACKERS for tracker in trainer.args.report_to or ())
        entries = make_entries(texts=takes_texts and "loss" in logs)  # ``train`` returns the last logs
        logs.update(entries)
        for copied_logs in trainer.state.log_history[-1:]:  # the trainer has just appended them
            copied_logs.update(entries)


def _stop_training(args: TrainingArguments, control: TrainerControl) -> None:
    """Stops after this step, with a checkpoint if the trainer would have saved one at ``max_steps``."""
    control.should_training_stop = True
    if args.save_strategy == "steps":
        control.should_save = True


def _list_actions(control: TrainerControl) -> set[str]:
    """Returns the names of the actions that are set in ``control``."""
    return {action for action in _ACTIONS if getattr(control, action)}


def _is_program_code(method: object) -> bool:
    """Returns whether ``method`` is defined outside of transformers, TRL and this module."""
    module = getattr(method, "__module__", "")
    return not module.startswith(("transformers.", "trl.", __name__))


def _check_same_schedule(run: Run, args: TrainingArguments, state: TrainerState) -> None:
    """Raises ValueError if the ranks would stop, evaluate or save at different steps."""
    schedule = {"max_steps": state.max_steps, "the step to resume from": state.global_step}
    for action in ("eval", "save"):
        strategy = getattr(args, f"{action}_strategy")
        schedule[f"{action}_strategy"] = getattr(strategy, "value", strategy)
        schedule[f"{action}_steps"] = getattr(state, f"{action}_steps") if strategy == "steps" else None
    schedules = run.gather(schedule)
    for name in schedule:
        values = [str(rank_schedule[name]) for rank_schedule in schedules]
        if len(set(values)) > 1:
            raise ValueError(
                f"attach: the ranks differ in {name}: {', '.join(values)}; set it alike at all ranks"
            )


def is_sharded_by_program(trainer: Trainer) -> bool:
    """Returns whether the model was sharded before the trainer got it, which then cannot resume it."""
    return not trainer.is_fsdp_enabled and sharded.is_sharded(trainer.model)


def collect_parts(trainer: Trainer) -> checkpoints.TrainerParts:
    """Returns the objects of ``trainer`` whose state each rank saves."""
    return checkpoints.TrainerParts(
        optimizers=[trainer.optimizer],
        scaler=trainer.accelerator.scaler,
        others=[trainer.lr_scheduler],
        trainer_saves_optimizers=not is_sharded_by_program(trainer),
    )
