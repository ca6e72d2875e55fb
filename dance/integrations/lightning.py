"""The adapter for Lightning's `Trainer`, of the package `lightning` or `pytorch_lightning`."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import Any

import torch
from torch.utils.data import DistributedSampler

from dance.codecs import codec as to_codec
from dance.integrations import checkpoints, report
from dance.integrations.lightning_steps import ExtraSteps
from dance.integrations.patching import ANY_PROGRAM, around, caller, check_library, warn_if_launched
from dance.integrations.run import Run

_NEEDED = (
    "strategy._ddp_kwargs",
    "strategy.configure_ddp",
    "_data_connector._resolve_sampler",
    "_logger_connector.should_update_logs",
    "_signal_connector._sigterm_notifier_fn",
    "_signal_connector._slurm_sigusr_handler_fn",
    "fit_loop.on_run_end",
)


def install(trainer: Any, run: Run) -> None:
    """Attaches to the model that ``trainer.fit`` will train."""
    package = next(each.__module__ for each in type(trainer).__mro__[::-1] if each.__name__ == "Trainer")
    package = package.partition(".trainer")[0]
    strategies = import_module(f"{package}.strategies")
    if run.members is not None:
        raise ValueError(
            "attach: members work with transformers and Accelerate; under Lightning restart with torchrun "
            "--max-restarts, and resume from the last checkpoint"
        )
    if isinstance(trainer.strategy, strategies.SingleDeviceStrategy):
        warn_if_launched("pass strategy='ddp', and as `devices` the number of processes on a machine")
        return
    sharded = isinstance(trainer.strategy, strategies.DeepSpeedStrategy)
    if sharded or not isinstance(trainer.strategy, strategies.DDPStrategy):
        raise ValueError(
            f"attach: expected every rank to hold the whole model, got {type(trainer.strategy).__name__}; "
            f"pass strategy='ddp', or {ANY_PROGRAM}"
        )
    check_library(package.partition(".")[0], trainer, _NEEDED)
    trainer.callbacks.insert(0, _callback(package, run))


def _callback(package: str, run: Run) -> Any:
    return _callback_class(package)(package, run)


@cache
def _callback_class(package: str) -> type:
    return type("DanceCallback", (_Hooks, import_module(package).Callback), {})


class _Hooks:
    """The methods of the callback. It changes the trainer in `setup`, when each rank has its own process."""

    def __init__(self, package: str, run: Run) -> None:
        self._package, self._run = package, run
        self._is_set_up = self._in_batch = False
        self._step = 0
        self._extra_steps: ExtraSteps | None = None
        self._reactions: dict[str, Callable[[], object]] = {}  # by the reason of an interruption

    def __reduce__(self) -> tuple[Any, ...]:
        return _callback, (self._package, self._run)

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        if self._is_set_up or trainer.world_size == 1:
            return
        self._is_set_up = True
        strategy, run = trainer.strategy, self._run
        strategy._ddp_kwargs["init_sync"] = False
        run.device = strategy.root_device
        self._divide_data(trainer)
        written: dict[str, str] = {}  # this rank's file, by its own name for the checkpoint

        @around(trainer, "save_checkpoint")
        def save(
            former: Callable[..., Any], filepath: Any, weights_only: Any = None, *args: Any, **options: Any
        ) -> None:
            if trainer.interrupted:  # the exception may be this rank's alone
                run.sync_if_all("saving after an exception")
            else:
                run.sync()
            if run.states and not weights_only:
                own = checkpoints.own_state(run, _parts(trainer))
                folder, name = os.path.split(filepath)
                if not trainer.interrupted:  # a name may contain a metric that differs between ranks
                    name = strategy.broadcast(name)
                path = written[os.fspath(filepath)] = _own_file(os.path.join(folder, name), trainer)
                strategy.checkpoint_io.save_checkpoint(own, path)
            former(filepath, weights_only, *args, **options)
            run.restart_count()

        @around(strategy, "remove_checkpoint")
        def remove(former: Callable[..., Any], filepath: Any) -> None:
            path = written.pop(os.fspath(filepath), None) or _own_file(filepath, trainer)
            strategy.checkpoint_io.remove_checkpoint(path)
            former(filepath)

        if run.is_local:
            self._keep_steps_local(trainer)
            self._defer_signals(trainer)
            self._end_with_one_model(trainer)

    def _divide_data(self, trainer: Any) -> None:
        """Gives a rank all data of its own, and for training as many batches as the rank with the most."""

        @around(trainer._data_connector, "_resolve_sampler")
        def resolve(former: Callable[..., Any], loader: Any, shuffle: bool, mode: Any = None) -> Any:
            sampler = former(loader, shuffle=shuffle, mode=mode)
            if sampler is loader.sampler or not isinstance(sampler, DistributedSampler):
                return sampler
            size = len(sampler.dataset)  # type: ignore[arg-type]
            shares = self._run.shares_of(loader.dataset, size)
            if shares.is_own:
                sampler.rank, sampler.num_replicas = index, count = shares.place(trainer.global_rank)
                if mode == "predict":  # its sampler repeats nothing
                    sampler.num_samples, sampler.total_size = len(range(index, size, count)), size
                else:
                    sampler.num_samples = shares.steps(1) if mode == "train" else -(-size // count)
                    sampler.total_size = count * sampler.num_samples
            return sampler

    def _keep_steps_local(self, trainer: Any) -> None:
        """Removes DDP and Lightning's own collectives from a step, each of which would wait for the link."""
        strategy, loop = trainer.strategy, trainer.fit_loop.epoch_loop
        around(strategy, "configure_ddp")(lambda former: None)

        @around(strategy, "reduce")
        def reduce(
            former: Callable[..., Any], tensor: Any, group: Any = None, reduce_op: Any = "mean"
        ) -> Any:
            frame = caller()
            is_logged = frame.f_globals.get("__name__", "").endswith(".logger_connector.result")
            if not (self._in_batch and is_logged and isinstance(tensor, torch.Tensor)):
                return former(tensor, group=group, reduce_op=reduce_op)
            adds = reduce_op is None or str(reduce_op).lower().endswith("sum")
            return tensor * trainer.world_size if adds else tensor  # as if all ranks had this value

        if hasattr(loop, "_broadcast_sigterm_tensor"):
            around(loop, "_broadcast_sigterm_tensor")(lambda former: None)

    def _defer_signals(self, trainer: Any) -> None:
        """Makes SIGTERM and SLURM's signal, at any rank, take effect at all ranks after the same step."""
        connector, run = trainer._signal_connector, self._run
        requeue = connector._slurm_sigusr_handler_fn
        self._reactions = {
            "SIGTERM": lambda: setattr(connector, "received_sigterm", True),
            "requeue": lambda: requeue(signal.SIGUSR1, None),
        }
        for name, reason in (("_sigterm_notifier_fn", "SIGTERM"), ("_slurm_sigusr_handler_fn", "requeue")):
            around(connector, name)(
                lambda former, *args, reason=reason: run.interrupt(reason) or former(*args)
            )

    def _end_with_one_model(self, trainer: Any) -> None:
        """Averages once more after callbacks that end training with each rank's own average of weights."""
        run = self._run

        @around(trainer.fit_loop, "on_run_end")
        def on_run_end(former: Callable[..., Any]) -> None:
            former()
            kinds = {kind.__name__ for each in trainer.callbacks for kind in type(each).__mro__}
            if kinds & {"WeightAveraging", "StochasticWeightAveraging"}:
                for state in run.states:
                    given, state.sync_codec = state.sync_codec, state.sync_codec or to_codec("int8")
                    state.sync()
                    state.sync_codec = given

    def on_train_start(self, trainer: Any, module: Any) -> None:
        run = self._run
        if not self._is_set_up:
            return
        sizes = [each["batches"] for each in run.gather({"batches": str(trainer.num_training_batches)})]
        if len({*sizes}) > 1 and trainer.max_steps <= 0:
            raise ValueError(
                f"attach: the ranks have {', '.join(sizes)} batches an epoch; leave use_distributed_sampler "
                "on, which makes them equal, or set limit_train_batches or max_steps"
            )
        run.clear()
        steps = trainer.max_steps if trainer.max_steps > 0 and len(trainer.optimizers) == 1 else None
        run.add(trainer.strategy.model, steps)
        self._step = trainer.global_step
        if trainer.ckpt_path:
            path = _own_file(trainer.ckpt_path, trainer)
            try:
                own = trainer.strategy.checkpoint_io.load_checkpoint(path)
            except FileNotFoundError:
                own = None
            checkpoints.resume(run, own, path, _parts(trainer))
        for optimizer in trainer.optimizers:
            run.add_optimizer(optimizer, partial(run.sync_if_all, "optimizer.eval()"))
        if run.is_local:
            run.listen()
        if run.has_extra_steps:
            self._extra_steps = ExtraSteps(trainer)

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self._in_batch = True

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        self._in_batch = False
        if trainer.global_step != self._step:  # not while gradients accumulate
            self._step = trainer.global_step
            self._run.stepped(_scaler(trainer))
            self._train_while_late(trainer)
            trainer.should_stop |= self._run.done
            if trainer._logger_connector.should_update_logs:
                figures = report.logged(self._run.stats(), texts=False)
                for logger in trainer.loggers if figures else ():
                    logger.log_metrics(figures, step=trainer.fit_loop.epoch_loop._batches_that_stepped)
            if (reason := self._run.interruption()) is not None:
                self._reactions[reason]()

    def _train_while_late(self, trainer: Any) -> None:
        while self._extra_steps is not None and self._run.is_late:
            self._in_batch = True
            self._extra_steps.take_step()
            self._in_batch = False
            self._run.stepped(_scaler(trainer))

    def on_train_epoch_end(self, *_: Any) -> None:
        self._in_batch = False  # a batch that is skipped or fails has no end
        self._run.restart_count()

    def on_exception(self, *_: Any) -> None:
        self._in_batch = False
        self._run.stop_listening()

    def on_validation_start(self, *_: Any) -> None:
        self._run.sync()

    def on_validation_end(self, *_: Any) -> None:
        self._run.restart_count()

    def on_train_end(self, *_: Any) -> None:
        self._run.sync()
        self._extra_steps = None
        self._run.end()


def _scaler(trainer: Any) -> Any:
    return getattr(trainer.precision_plugin, "scaler", None)


def _parts(trainer: Any) -> checkpoints.Parts:
    schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
    return checkpoints.Parts(trainer.optimizers, _scaler(trainer), schedulers)


def _own_file(checkpoint: Any, trainer: Any) -> str:
    """Returns the path of this rank's own state, beside the checkpoint or, for a symlink, its target."""
    path = os.path.realpath(checkpoint) if os.path.islink(checkpoint) else os.fspath(checkpoint)
    folder, name = os.path.split(path)
    if name.startswith("hpc_ckpt_"):  # Lightning reads all digits after this as the checkpoint's number
        return os.path.join(folder, f"dance_rank{trainer.global_rank}.{name.removesuffix('.ckpt')}")
    return f"{path}.dance_rank{trainer.global_rank}"
