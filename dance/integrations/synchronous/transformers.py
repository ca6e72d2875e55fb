"""The adapter for `transformers.Trainer` and its subclasses.

A step of the run begins when the trainer asks for its batches. The trainer takes the data for a stream of
unknown length, and is told when an epoch has ended, since that depends on how many nodes have trained.

In a `World` the trainer has the ranks of DDP, and gathers its logged loss through the store. It counts its
tokens alone, since a gather would cost each step a round trip, and would count an absent machine.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from dance.base.patching import PatchSet
from dance.distributed.members import find_world
from dance.integrations import report
from dance.integrations.callbacks import add_to_training_log
from dance.integrations.members import MainProcess
from dance.integrations.patching import check_library
from dance.integrations.sources import name_data
from dance.integrations.synchronous import agreements, checkpoints
from dance.integrations.synchronous.attachment import SynchronousAttachment
from dance.integrations.synchronous.node import Node, Options
from dance.integrations.synchronous.ranks import Ranks, call_alone, hide_ranks
from dance.integrations.transformers_members import keep_main_process, save_checkpoints_here

_REQUIRED_ATTRIBUTES = (
    "_load_rng_state",
    "_save_checkpoint",
    "_track_num_input_tokens",
    "get_batch_samples",
    "get_resumed_dataloader",
    "set_initial_training_values",
)
_Batches = tuple[list[Any], Any]  # and the number of their tokens, if the loss is divided by it


def install(trainer: Trainer, options: Options) -> SynchronousAttachment:
    check_library("transformers", trainer, _REQUIRED_ATTRIBUTES)
    _check_arguments(trainer.args, options)
    if find_world() is None:
        _check_without_world(trainer.args)
    return _TrainerAttachment(trainer, options)


def _check_without_world(args: TrainingArguments) -> None:
    remedy = "or pass members=dance.Members.per_machine()"
    if args.max_steps <= 0:
        raise ValueError(f"attach: with members all nodes must end at the same step; set max_steps, {remedy}")
    if args.load_best_model_at_end:
        raise ValueError(
            "attach: load_best_model_at_end=True fails at a node that was away at the best step; set only "
            "metric_for_best_model, and load the checkpoint of trainer.state.best_global_step yourself, "
            f"{remedy}"
        )


def _check_arguments(args: TrainingArguments, options: Options) -> None:
    if args.auto_find_batch_size:
        raise ValueError(
            "attach: auto_find_batch_size=True would restart one node alone; set per_device_train_batch_size"
        )
    if args.per_device_train_batch_size % (getattr(args, "num_generations", None) or 1):
        raise ValueError(
            "attach: with members a group of generations must lie within one batch, since the other ranks "
            "may be away; make per_device_train_batch_size a multiple of num_generations"
        )
    if options.save is not None:
        raise ValueError("attach: a Trainer saves by itself when too few nodes are left; leave save out")


class _TrainerAttachment(SynchronousAttachment):
    """Keeps a node's trainer at the step of the run."""

    def __init__(self, trainer: Trainer, options: Options) -> None:
        super().__init__(replace(options, save=self._save_for_quorum))
        self._trainer = trainer
        self._ranks = Ranks(trainer.accelerator, options.members)
        self._whole_eval_loaders: dict[str, object] = {}
        self._checkpoint: str | None = None
        self._is_in_step = False
        self._has_own_weights = False  # since the others have taken the last step without this node
        self._has_jumped = False  # since the last step
        self._decisions = _Decisions(trainer)
        self._tokens_before_step: int | None = None  # if the trainer counts them
        args = trainer.args
        self._shared_folder = Path(args.output_dir)
        node_folder = checkpoints.get_node_folder(args.output_dir, options.members.node)
        self.patches.set(args, "output_dir", str(node_folder))
        if self._ranks.world is not None:  # first, since the trainer's own patches keep the methods they wrap
            self._connect_ranks()
        callback = _Callback(self._start, self._end_step, self._add_figures, self._share_best_model)
        self.patches.insert(trainer.callback_handler, "callbacks", 0, callback)
        self.patches.after(trainer.callback_handler, "on_step_end", self._skip_own_weights)
        self.patches.wrap(trainer, "train", self._train)
        self.patches.wrap(trainer, "set_initial_training_values", self._plan_steps)
        self.patches.wrap(trainer, "get_resumed_dataloader", lambda _, loader, _num_batches: loader)
        self.patches.wrap(trainer, "get_batch_samples", self._get_batch_samples)
        self.patches.wrap(trainer, "_save_checkpoint", self._save_checkpoint)
        self.patches.wrap(trainer.accelerator, "backward", self._backward)
        self._ranks.leave_ddp_out(self.patches)
        save_checkpoints_here(trainer, self.patches)
        keep_main_process(self.patches)
        self._main_process = MainProcess(trainer.accelerator, options.members, self.patches)

    def _connect_ranks(self) -> None:
        """Names the methods that work without the other ranks."""
        trainer = self._trainer
        self._ranks.connect(self.patches)
        # The run divides the whole loader and adds up the tokens, and each machine has its own checkpoints.
        for name in ("get_train_dataloader", "_track_num_input_tokens", "_load_rng_state"):
            self.patches.wrap(trainer, name, call_alone)
        self.patches.wrap(Trainer, "save_model", call_alone)
        self.patches.wrap(Trainer, "train", self._train_further_alone)
        self.patches.wrap(Trainer, "evaluate", self._evaluate_whole)
        self.patches.wrap(Trainer, "predict", self._evaluate_whole)
        self.patches.wrap(trainer.callback_handler, "call_event", self._ranks.call_together)
        self.patches.wrap(trainer.accelerator, "wait_for_everyone", self._ranks.call_together)

    def _train_further_alone(
        self, original: Callable[..., object], trainer: Trainer, *args: object, **kwargs: object
    ) -> object:
        with nullcontext() if trainer is self._trainer else hide_ranks():
            return original(trainer, *args, **kwargs)

    def _evaluate_whole(
        self, original: Callable[..., object], trainer: Trainer, *args: object, **kwargs: object
    ) -> object:
        """Evaluates all examples at this rank, so that none is missing while a machine is away."""
        with PatchSet() as patches, hide_ranks():
            patches.set(self._ranks.world, "is_alone", True)  # or a sum would count them once for each rank
            # With persistent workers a trainer keeps its loaders, and those of the script are shards.
            patches.set(
                trainer, "_eval_dataloaders", self._whole_eval_loaders if trainer is self._trainer else {}
            )
            return original(trainer, *args, **kwargs)

    def _plan_steps(
        self, original: Callable[..., object], args: TrainingArguments, loader: DataLoader[Any]
    ) -> object:
        with PatchSet() as patches:
            if args.max_steps <= 0 and self._ranks.world is not None:
                name = name_data(loader.dataset, self._settings.members.node, self._settings.own_data)
                num_steps = agreements.count_steps(args, len(loader), str(name.text), self._ranks.world)
                patches.set(args, "max_steps", num_steps)
            return original(args, iter(()))

    @property
    def _started_node(self) -> Node:
        assert self._node is not None
        return self._node

    def _train(
        self,
        original: Callable[..., object],
        resume_from_checkpoint: object = None,
        *args: object,
        **kwargs: object,
    ) -> object:
        if self._node is not None:
            raise ValueError("attach: this node has left its members; make new ones, and a new trainer")
        if resume_from_checkpoint is True:
            resume_from_checkpoint = self._find_checkpoint()
        self._checkpoint = str(resume_from_checkpoint) if resume_from_checkpoint else None
        try:
            result = original(resume_from_checkpoint, *args, **kwargs)
        except BaseException:
            self._close()  # while the exception is handled, so that the run does not count as finished
            raise
        if self._node is not None:
            self._main_process.elect(self._node.final_nodes)
        if self._trainer.is_world_process_zero():  # ``save_metrics`` expects it, also without any checkpoint
            Path(self._trainer.args.output_dir).mkdir(parents=True, exist_ok=True)
        self._close()
        return result

    def _close(self) -> None:
        if self._node is not None:
            self._node.close()

    def _start(self, loader: Iterable[Any]) -> None:
        trainer = self._trainer
        args = trainer.args
        node = Node(self._settings, trainer.model, [trainer.optimizer], args.gradient_accumulation_steps)
        self._adopt(node)
        node.run.register(dance_scheduler=trainer.lr_scheduler, dance_trainer=self._decisions)
        if trainer.accelerator.scaler is not None:
            node.run.register(dance_scaler=trainer.accelerator.scaler)
        node.open_data(loader, args.seed if args.data_seed is None else args.data_seed)
        for name in ("logging_strategy", "eval_strategy", "save_strategy"):
            if node.epoch is None and getattr(args, name) == "epoch":
                raise ValueError(f"attach: with members a stream without a length needs {name}='steps'")
        if self._checkpoint is not None:
            self._resume(node, self._checkpoint)
        if not self._settings.members.machine.is_delegate:  # it does not learn of later checkpoints
            trainer.state.best_model_checkpoint = None

    # ------------------------------------------------------------------------------------------------- steps

    def _get_batch_samples(
        self, original: Callable[..., _Batches], _batches: object, num_batches: int, device: object
    ) -> _Batches:
        """Begins a step, and returns the batches of this rank."""
        trainer = self._trainer
        if not self._is_in_step and not self._begin_step():
            trainer.control.should_training_stop = True
            return [], None
        node = self._started_node
        batches = send_to_device(node.read_batches(), device)
        if trainer.args.include_num_input_tokens_seen not in ("no", False):
            self._tell_tokens(batches)
        batches, num_tokens = call_alone(original, iter(batches), num_batches, device)
        if num_tokens is not None and trainer.args.average_tokens_across_devices:
            # Each node divides its loss by its own tokens, so the weighted mean is that over all tokens.
            num_tokens = torch.as_tensor(num_tokens).clamp(min=1)
            node.run.weight = float(num_tokens.max())
            num_tokens = num_tokens * trainer.accelerator.num_processes  # it multiplies its loss by that
        return batches, num_tokens

    def _tell_tokens(self, batches: list[Any]) -> None:
        """The trainer counts a batch after its backward pass, which is too late for the round."""
        state = self._trainer.state
        self._tokens_before_step = state.num_input_tokens_seen
        for batch in batches:
            self._trainer._track_num_input_tokens(batch)
        self._started_node.worker.tell_tokens(state.num_input_tokens_seen - self._tokens_before_step)
        state.num_input_tokens_seen = self._tokens_before_step

    def _backward(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        is_synced = self._node is None or self._trainer.accelerator.sync_gradients
        with nullcontext() if is_synced else self._started_node.run.no_sync():
            original(*args, **kwargs)

    def _begin_step(self) -> bool:
        self._is_in_step = self._started_node.begin_step(self._trainer.state.max_steps)
        self._follow_run()
        return self._is_in_step

    def _follow_run(self) -> None:
        """Sets the trainer to the step of the run. After a jump its sum of losses begins with the others'."""
        trainer = self._trainer
        node = self._started_node
        if node.run.step != trainer.state.global_step:
            logged_step = min(self._decisions.logged_step, node.run.step)
            trainer.state.global_step = node.run.step
            trainer._initial_global_step += logged_step - trainer._globalstep_last_logged
            trainer._globalstep_last_logged = logged_step
            trainer._tr_loss.zero_()
            self._has_jumped = True
        if node.epoch is None:
            trainer.state.epoch = node.run.step / trainer.state.max_steps  # as for any stream
        else:
            trainer.state.epoch = float(node.epoch)

    def _end_step(self) -> None:
        """Ends the step before the trainer decides whether to log, evaluate, save or stop."""
        node = self._started_node
        epoch = int(node.epoch or 0)
        if self._has_jumped:  # this step's loss stands in for the missed ones, in the mean over the ranks
            self._trainer._tr_loss *= self._trainer.state.global_step - self._trainer._globalstep_last_logged
            self._has_jumped = False
        if self._tokens_before_step is not None:
            self._trainer.state.num_input_tokens_seen = self._tokens_before_step + node.worker.total_tokens
        node.run.end_step()
        self._is_in_step = False
        self._has_own_weights = not node.worker.last_nodes
        if int(node.epoch or 0) > epoch:
            self._trainer.control.should_epoch_stop = True
        self._follow_run()
        if node.run.step >= self._trainer.state.max_steps:
            self._has_own_weights = self._begin_step()  # it leaves all nodes with equal weights and buffers

    def _skip_own_weights(self) -> None:
        if self._has_own_weights:
            self._trainer.control.should_evaluate = False
            self._trainer.control.should_save = False

    def _add_figures(self, logs: dict[str, object]) -> None:
        if self._node is not None:
            add_to_training_log(self._trainer, logs, self._node.make_log_entries)

    # ------------------------------------------------------------------------------------------- checkpoints

    def _find_checkpoint(self) -> str | None:
        """Returns the latest complete checkpoint of any node that this one can see; of several, its own."""
        folders = [Path(self._trainer.args.output_dir)]
        members = self._settings.members
        if (
            members.machine.is_delegate and not members.training()
        ):  # or else the others may remove theirs at any time
            folders += [self._shared_folder, *self._shared_folder.glob(checkpoints.NODE_FOLDERS)]
        steps = {}
        for folder in folders:
            for path in folder.glob(f"{PREFIX_CHECKPOINT_DIR}-*/{TRAINER_STATE_NAME}"):  # it is written last
                with suppress(OSError, ValueError):
                    steps[path.parent] = json.loads(path.read_text())["global_step"]
        if not steps:
            report.say(f"{folders[0]} has no checkpoint; this node starts from the others' state, or anew")
            return None
        return str(max(steps, key=steps.__getitem__))

    def _resume(self, node: Node, folder: str) -> None:
        node_state = checkpoints.read(folder)
        state = self._trainer.state
        if node_state is None:
            self.notices.warn_once(
                f"{folder} is not of a run with members. The run resumes from its model, optimizer and "
                "epoch, with zero residuals"
            )
            node.go_to_epoch(state.epoch or 0.0)
        else:
            node.load(node_state)
        node.run.step = state.global_step  # a callback may save before the optimizer's step

    def _save_checkpoint(self, original: Callable[..., None], model: object, trial: object) -> None:
        trainer = self._trainer
        folder = Path(trainer.args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{trainer.state.global_step}")
        # A machine may save without the others, so this stands in for the trainer's sum over the ranks.
        trainer.state.total_flos += trainer.accelerator.num_processes * trainer.current_flos
        trainer.current_flos = 0
        if not self._settings.members.machine.is_delegate:
            return
        if self._node is None or trainer.args.save_only_model:
            call_alone(original, model, trial)
            return
        (folder / TRAINER_STATE_NAME).unlink(missing_ok=True)
        folder.mkdir(parents=True, exist_ok=True)
        self._node.write_checkpoint(folder)
        call_alone(original, model, trial)
        self._node.record_checkpoint()

    def _share_best_model(self) -> None:
        if self._ranks.world is not None and self._trainer.args.load_best_model_at_end:
            agreements.share_best_model(self._trainer, self._ranks.world, self._settings.members.machine)

    def _save_for_quorum(self, _step: int) -> None:
        trainer = self._trainer
        self._follow_run()
        trainer._save_checkpoint(trainer.model, None)
        trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)


class _Callback(TrainerCallback):  # type: ignore[misc]
    """Reports the events of the trainer that the adapter needs, before all other callbacks."""

    def __init__(
        self,
        start: Callable[[Iterable[Any]], None],
        end_step: Callable[[], None],
        log: Callable[[dict[str, object]], None],
        end: Callable[[], None],
    ) -> None:
        self._start = start
        self._end_step = end_step
        self._log = log
        self._end = end

    def on_train_begin(self, *_: object, train_dataloader: Iterable[Any], **_objects: object) -> None:
        self._start(train_dataloader)

    def on_step_end(self, *_: object, **_objects: object) -> None:
        self._end_step()

    def on_log(self, *_: object, logs: dict[str, object], **_objects: object) -> None:
        self._log(logs)

    def on_train_end(self, *_: object, **_objects: object) -> None:
        self._end()


class _Decisions:
    """What a trainer remembers of its evaluations. A returning node needs it to stop with the others.

    Attributes:
        logged_step: The last at which the giver of this state has logged its loss.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.logged_step = 0
        self._trainer = trainer

    def _list_callbacks(self) -> dict[str, ExportableState]:
        callbacks = self._trainer.callback_handler.callbacks
        return {type(each).__name__: each for each in callbacks if isinstance(each, ExportableState)}

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        callbacks = self._list_callbacks()
        return {
            "best_metric": None if state.best_metric is None else float(state.best_metric),
            "logged_step": self._trainer._globalstep_last_logged,
            "best_global_step": state.best_global_step,
            "num_input_tokens_seen": state.num_input_tokens_seen,
            "callbacks": {name: each.state().get("attributes", {}) for name, each in callbacks.items()},
        }

    def load_state_dict(self, decisions: Mapping[str, Any]) -> None:
        state = self._trainer.state
        self.logged_step = decisions["logged_step"]
        if state.best_global_step != decisions["best_global_step"]:
            state.best_model_checkpoint = None
        state.num_input_tokens_seen = decisions["num_input_tokens_seen"]
        state.best_metric = decisions["best_metric"]
        state.best_global_step = decisions["best_global_step"]
        for name, callback in self._list_callbacks().items():
            vars(callback).update(decisions["callbacks"].get(name, {}))
