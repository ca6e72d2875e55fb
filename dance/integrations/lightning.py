"""The adapter for Lightning's `Trainer`, of the package `lightning` or `pytorch_lightning`."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Mapping
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader, DistributedSampler

from dance.integrations import report
from dance.integrations.lightning_checkpoints import Checkpointing
from dance.integrations.lightning_metrics import StepMetrics
from dance.integrations.lightning_steps import ExtraSteps
from dance.integrations.module_alias import make_alias
from dance.integrations.own_data import compare_datasets
from dance.integrations.patching import ANY_PROGRAM, check_library, check_not_launched
from dance.integrations.run import Run

if TYPE_CHECKING:
    from lightning import LightningModule, Trainer

_REQUIRED_ATTRIBUTES = (
    "strategy._ddp_kwargs",
    "strategy.configure_ddp",
    "_data_connector._resolve_sampler",
    "_logger_connector.should_update_logs",
    "_signal_connector._sigterm_notifier_fn",
    "_signal_connector._slurm_sigusr_handler_fn",
    "fit_loop.on_run_end",
    "fit_loop.epoch_loop._results.update_metrics",
    "fit_loop.epoch_loop._get_monitor_value",
)


def install(trainer: Trainer, run: Run) -> None:
    """Attaches to the model that ``trainer.fit`` will train."""
    base_class = next(cls for cls in reversed(type(trainer).__mro__) if cls.__name__ == "Trainer")
    package, _, _ = base_class.__module__.partition(".trainer")
    strategies = import_module(f"{package}.strategies")
    if isinstance(trainer.strategy, strategies.SingleDeviceStrategy):
        check_not_launched("pass strategy='ddp', and as `devices` the number of processes on a machine")
        return
    is_deepspeed = isinstance(trainer.strategy, strategies.DeepSpeedStrategy)  # a subclass of DDPStrategy
    if is_deepspeed or not isinstance(trainer.strategy, strategies.DDPStrategy):
        raise ValueError(
            f"attach: expected every rank to hold the whole model, got {type(trainer.strategy).__name__}; "
            f"pass strategy='ddp', or {ANY_PROGRAM}"
        )
    library, _, _ = package.partition(".")
    check_library(library, trainer, _REQUIRED_ATTRIBUTES)
    run.patches.insert(trainer, "callbacks", 0, _make_callback(package, run))


def _make_callback(package: str, run: Run) -> _Hooks:
    """Returns the callback that drives ``run`` from a trainer of ``package``."""
    return _make_callback_class(package, run.is_local)(package, run)


@cache
def _make_callback_class(package: str, is_local: bool) -> type[_Hooks]:
    """Returns the callback's class; each of Lightning's packages accepts only its own `Callback`."""
    hooks = _LocalHooks if is_local else _Hooks
    return type("DanceCallback", (hooks, import_module(package).Callback), {})


class _Hooks:
    """The methods of the callback. It changes the trainer in `setup`, when each rank has its own process."""

    def __init__(self, package: str, run: Run) -> None:
        self._package = package
        self._run = run
        self._is_set_up = False
        self._global_step = 0

    def __reduce__(self) -> tuple[object, ...]:
        """Lets ddp_spawn pickle the callback, although its class is made at run time."""
        return _make_callback, (self._package, self._run)

    def setup(self, trainer: Trainer, module: LightningModule, stage: str) -> None:
        """Changes the trainer once, if it has several ranks; otherwise the callback stays idle."""
        if not self._is_set_up and trainer.world_size > 1:
            self._is_set_up = True
            self._change_trainer(trainer)

    def _change_trainer(self, trainer: Trainer) -> None:
        """Replaces the methods of ``trainer`` that save, divide the data and end the training."""
        # The run sends only the weights that differ.
        ddp_kwargs = trainer.strategy._ddp_kwargs | {"init_sync": False}
        self._run.patches.set(trainer.strategy, "_ddp_kwargs", ddp_kwargs)
        self._run.device = trainer.strategy.root_device
        self._checkpointing = Checkpointing(trainer, self._run)
        self._run.patches.wrap(
            trainer._data_connector, "_resolve_sampler", partial(self._resolve_sampler, trainer.global_rank)
        )
        self._run.patches.after(trainer.fit_loop, "on_run_end", self._end_run)

    def on_load_checkpoint(self, trainer: Trainer, module: object, checkpoint: Mapping[str, Any]) -> None:
        """Reads how the checkpoint's run has divided its data, before Lightning prepares the loaders."""
        if self._is_set_up and trainer.state.fn == "fit":
            self._run.division = self._checkpointing.read_division(checkpoint)

    def _resolve_sampler(
        self,
        rank: int,
        original: Callable[..., object],
        loader: DataLoader[object],
        shuffle: bool,
        mode: str | None = None,
    ) -> object:
        """Returns Lightning's sampler, changed so that only ranks with the same dataset divide it.

        In training all ranks get as many examples as the one with the most.
        """
        sampler = original(loader, shuffle=shuffle, mode=mode)
        if sampler is loader.sampler or not isinstance(sampler, DistributedSampler):
            return sampler
        size = len(sampler.dataset)  # type: ignore[arg-type]
        batch_size = (loader.batch_size or 1) if mode == "train" else None
        shares = compare_datasets(self._run, loader.dataset, size, batch_size=batch_size)
        if not shares.has_own_data:
            return sampler
        sampler.rank, sampler.num_replicas = shares.locate(rank)  # among the ranks with this dataset
        if mode == "predict":  # its sampler repeats nothing
            sampler.num_samples = len(range(sampler.rank, size, sampler.num_replicas))
            sampler.total_size = size
            return sampler
        if mode == "train":
            sampler.num_samples = shares.count_steps(batch_size=1)
        else:
            sampler.num_samples = math.ceil(size / sampler.num_replicas)
        sampler.total_size = sampler.num_replicas * sampler.num_samples
        return sampler

    def on_train_start(self, trainer: Trainer, module: LightningModule) -> None:
        if self._is_set_up:
            self._begin_run(trainer)

    def _begin_run(self, trainer: Trainer) -> None:
        """Adds the model and the optimizers to the run, and loads this rank's file if training resumes."""
        run = self._run
        batch_counts = run.gather(str(trainer.num_training_batches))
        if len(set(batch_counts)) > 1 and trainer.max_steps <= 0:
            raise ValueError(
                f"attach: the ranks have {', '.join(batch_counts)} batches per epoch; leave "
                "use_distributed_sampler on, which makes them equal, or set limit_train_batches or max_steps"
            )
        run.clear()
        for optimizer in trainer.optimizers:
            # The second argument averages the weights that ``eval()`` of a schedule-free optimizer swaps in.
            run.add_optimizer(optimizer, run.averaging.sync_after_optimizer_eval)
        # With several optimizers, max_steps adds up the steps of all of them.
        knows_steps = trainer.max_steps > 0 and len(trainer.optimizers) == 1
        model = trainer.lightning_module if run.is_local else trainer.strategy.model
        run.add_model(model, trainer.max_steps if knows_steps else None)
        self._global_step = trainer.global_step
        self._checkpointing.resume()

    def on_train_batch_end(self, trainer: Trainer, *_: object) -> None:
        """Ends the step of the run if an optimizer has stepped, and logs its statistics when due."""
        if not self._is_set_up or trainer.global_step == self._global_step:  # gradients accumulate
            return
        self._global_step = trainer.global_step
        self._end_step(trainer)
        if trainer._logger_connector.should_update_logs:
            figures = report.make_log_entries(self._run.stats(), texts=False)  # loggers take only numbers
            for logger in trainer.loggers:
                logger.log_metrics(figures, step=trainer.fit_loop.epoch_loop._batches_that_stepped)

    def _end_step(self, _trainer: Trainer) -> None:
        """Tells the run of an optimizer step."""
        self._run.end_step()

    def _end_run(self) -> None:
        """Ends the run, after ``on_train_end`` of all callbacks and of the module."""
        self._run.end()


class _LocalHooks(_Hooks):
    """The callback under local SGD: no step has a collective, and the ranks decide together."""

    _extra_steps: ExtraSteps | None = None
    _all_stop = False  # whether all ranks are known to have set ``should_stop``

    def _change_trainer(self, trainer: Trainer) -> None:
        """Also removes DDP and the collectives of a step, and makes stops and signals reach all ranks."""
        super()._change_trainer(trainer)
        loop = trainer.fit_loop.epoch_loop
        self._metrics = StepMetrics(trainer, self._run)
        self._run.patches.wrap(trainer.strategy, "configure_ddp", lambda original: _leave_ddp_out(trainer))
        if hasattr(loop, "_broadcast_sigterm_tensor"):
            self._run.patches.wrap(loop, "_broadcast_sigterm_tensor", lambda original: None)
        # Hooks of a batch, of a validation and of an epoch may all ask to stop.
        self._run.patches.after(loop, "advance", partial(self._agree_on_stop, trainer))
        self._run.patches.after(loop, "on_advance_end", partial(self._agree_on_stop, trainer))
        self._run.patches.after(trainer.fit_loop, "on_advance_end", partial(self._agree_on_stop, trainer))
        signals = trainer._signal_connector
        self._requeue = signals._slurm_sigusr_handler_fn
        self._run.patches.wrap(signals, "_sigterm_notifier_fn", partial(self._defer_signal, "SIGTERM"))
        self._run.patches.wrap(signals, "_slurm_sigusr_handler_fn", partial(self._defer_signal, "requeue"))

    def _defer_signal(self, reason: str, original: Callable[..., None], *args: object) -> None:
        """Makes a signal at any rank take effect at all ranks after the same step, if they are training."""
        if not self._run.interrupt(reason):
            original(*args)

    def _begin_run(self, trainer: Trainer) -> None:
        """Also starts to listen for the other ranks' requests to stop, and prepares extra steps."""
        super()._begin_run(trainer)
        self._all_stop = False
        self._checkpointing.stops_together = False
        self._run.listen()
        if self._run.has_extra_steps:
            self._extra_steps = ExtraSteps(trainer)

    def on_train_batch_start(self, trainer: Trainer, module: object, batch: object, batch_idx: int) -> None:
        """Postpones the reductions of logged values; an epoch's first batch looks for replaced weights."""
        if not self._is_set_up:
            return
        self._metrics.begin_batch()
        if batch_idx == 0:  # SWA puts its average into the model for a last epoch
            self._run.averaging.find_swaps()  # notes the swap, so that it is averaged uncompressed

    def on_train_batch_end(self, trainer: Trainer, *args: object) -> None:
        """Ends the step, and reduces the logged values if a checkpoint may depend on them."""
        if not self._is_set_up:
            return
        self._metrics.in_batch = False
        super().on_train_batch_end(trainer, *args)
        if any(_may_save_now(callback, trainer) for callback in trainer.checkpoint_callbacks):
            self._metrics.reduce()

    def _end_step(self, trainer: Trainer) -> None:
        """Tells the run of the step, trains on while its message is late, and stops if all ranks do."""
        run = self._run
        run.end_step()
        while self._extra_steps is not None and run.is_late:
            self._metrics.begin_batch()
            self._extra_steps.take_step()
            self._metrics.in_batch = False
            run.end_step()
        reason = run.poll_interruption()
        if reason == "stop" or run.done:
            trainer.should_stop = True
            self._all_stop = True
        if reason == "SIGTERM":
            run.averaging.sync_learned("the checkpoint after SIGTERM")
            # The checkpoint may count on the peers, unless one has not answered the request to stop.
            self._checkpointing.stops_together = not run.averaging.is_alone
            trainer._signal_connector.received_sigterm = True
        elif reason == "requeue":
            self._requeue(signal.SIGUSR1, None)

    def _agree_on_stop(self, trainer: Trainer) -> None:
        """Postpones a stop that only some ranks have asked for, to a step at which all of them stop."""
        if not trainer.should_stop:
            self._all_stop = False
        elif not self._all_stop:
            # This waits for a limited time, and tells whether all ranks have come here after this step.
            self._all_stop = self._run.averaging.all_ranks_arrive(call="should_stop", purpose="stop")
            if not self._all_stop:
                trainer.should_stop = False
                self._run.interrupt("stop")

    def on_train_epoch_end(self, *_: object) -> None:
        """Reduces the logged values over all ranks, since callbacks may now decide by them."""
        if self._is_set_up:
            self._metrics.in_batch = False  # a batch that is skipped or fails has no end
            self._metrics.reduce()

    def on_exception(self, *_: object) -> None:
        """Stops postponing reductions and signals, because no further step will follow."""
        if self._is_set_up:
            self._metrics.in_batch = False
            self._run.stop_listening()

    def on_validation_start(self, trainer: Trainer, *_: object) -> None:
        """Averages the models and the logged values before a validation within ``fit``."""
        if self._is_set_up and trainer.state.fn == "fit" and not trainer.sanity_checking:
            self._run.averaging.sync_learned("validation")
            self._metrics.reduce()

    def on_train_end(self, *_: object) -> None:
        """Averages the models before the program's callbacks see them."""
        self._run.averaging.sync_learned("the end of training")

    def _end_run(self) -> None:
        """Averages again, since callbacks may have put in a moving average that differs between ranks."""
        self._run.averaging.sync()
        self._extra_steps = None
        super()._end_run()


def _leave_ddp_out(trainer: Trainer) -> None:
    """Stands in for the strategy's ``configure_ddp``, after which scripts expect ``trainer.model.module``."""
    model = trainer.strategy.model
    assert model is not None
    trainer.strategy.model = make_alias(model, model)


def _may_save_now(callback: object, trainer: Trainer) -> bool:
    """Returns whether a `ModelCheckpoint` may look at the metrics of this step."""
    if getattr(callback, "_train_time_interval", None) is not None:  # the ranks meet in every step anyway
        return True
    interval = getattr(callback, "_every_n_train_steps", 0)
    return bool(interval and trainer.global_step % interval == 0)
