"""The adapter for Lightning's `Trainer`, of the package `lightning` or `pytorch_lightning`."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

import torch

from dance.integrations.attachment import Attachment, around


def install(trainer: Any, attachment: Attachment) -> None:
    """Attaches to the model that ``trainer.fit`` will train."""
    package = next(each.__module__ for each in type(trainer).__mro__[::-1] if each.__name__ == "Trainer")
    package = package.partition(".trainer")[0]
    strategies = import_module(f"{package}.strategies")
    if isinstance(trainer.strategy, strategies.SingleDeviceStrategy):
        return
    sharded = isinstance(trainer.strategy, strategies.DeepSpeedStrategy)
    if sharded or not isinstance(trainer.strategy, strategies.DDPStrategy):
        raise ValueError(
            f"attach: expected every rank to hold the whole model, got {type(trainer.strategy).__name__}; "
            "pass strategy='ddp'"
        )
    trainer.callbacks.insert(0, _callback(package, attachment))


def _callback(package: str, attachment: Attachment) -> Any:
    return _callback_class(package)(package, attachment)


@cache
def _callback_class(package: str) -> type:
    return type("DanceCallback", (_Hooks, import_module(package).Callback), {})


class _Hooks:
    """The methods of the callback. It changes the trainer in `setup`, when each rank has its own process."""

    def __init__(self, package: str, attachment: Attachment) -> None:
        self._package, self._attachment = package, attachment
        self._is_set_up = self._in_batch = False
        self._step = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return _callback, (self._package, self._attachment)

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        if self._is_set_up or trainer.world_size == 1:
            return
        self._is_set_up = True
        strategy, attachment = trainer.strategy, self._attachment
        strategy._ddp_kwargs["init_sync"] = False
        written: dict[str, str] = {}  # this rank's file, by its own name for the checkpoint

        @around(trainer, "save_checkpoint")
        def save(
            former: Callable[..., Any], filepath: Any, weights_only: Any = None, *args: Any, **options: Any
        ) -> None:
            attachment.sync()
            if attachment.states and not weights_only:
                own = attachment._own_state(trainer.optimizers, _scaler(trainer))
                folder, name = os.path.split(filepath)
                if not trainer.interrupted:  # a name may contain a metric that differs between ranks
                    name = strategy.broadcast(name)
                path = written[os.fspath(filepath)] = _own_file(os.path.join(folder, name), trainer)
                strategy.checkpoint_io.save_checkpoint(own, path)
            former(filepath, weights_only, *args, **options)

        @around(strategy, "remove_checkpoint")
        def remove(former: Callable[..., Any], filepath: Any) -> None:
            path = written.pop(os.fspath(filepath), None) or _own_file(filepath, trainer)
            strategy.checkpoint_io.remove_checkpoint(path)
            former(filepath)

        if attachment.is_local:
            self._keep_steps_local(trainer)

    def _keep_steps_local(self, trainer: Any) -> None:
        """Removes DDP and the small collectives of a training step, each of which would wait for the link."""
        strategy, loop = trainer.strategy, trainer.fit_loop.epoch_loop
        around(strategy, "configure_ddp")(lambda former: None)

        @around(strategy, "reduce")
        def reduce(
            former: Callable[..., Any], tensor: Any, group: Any = None, reduce_op: Any = "mean"
        ) -> Any:
            if not self._in_batch or not isinstance(tensor, torch.Tensor):
                return former(tensor, group=group, reduce_op=reduce_op)
            adds = reduce_op is None or str(reduce_op).lower().endswith("sum")
            return tensor * trainer.world_size if adds else tensor  # as if all ranks had this value

        if hasattr(loop, "_broadcast_sigterm_tensor"):

            @around(loop, "_broadcast_sigterm_tensor")
            def look_for_sigterm(former: Callable[..., Any]) -> None:
                if trainer.received_sigterm:
                    raise import_module(f"{self._package}.utilities.exceptions").SIGTERMException

    def on_train_start(self, trainer: Any, module: Any) -> None:
        attachment = self._attachment
        if not self._is_set_up:
            return
        attachment._clear()
        steps = trainer.max_steps if trainer.max_steps > 0 and len(trainer.optimizers) == 1 else None
        attachment._add(trainer.strategy.model, steps)
        self._step = trainer.global_step
        if trainer.ckpt_path:
            path = _own_file(trainer.ckpt_path, trainer)
            try:
                own = trainer.strategy.checkpoint_io.load_checkpoint(path)
            except FileNotFoundError:
                own = None
            attachment._resume(own, path, trainer.optimizers, _scaler(trainer))

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self._in_batch = True

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        self._in_batch = False
        if trainer.global_step != self._step:  # not while gradients accumulate
            self._step = trainer.global_step
            self._attachment._stepped(_scaler(trainer))
            trainer.should_stop |= self._attachment.done

    def on_train_epoch_end(self, *_: Any) -> None:
        self._in_batch = False  # a batch that is skipped or fails has no end

    on_exception = on_train_epoch_end

    def on_validation_start(self, *_: Any) -> None:
        self._attachment.sync()

    on_train_end = on_validation_start


def _scaler(trainer: Any) -> Any:
    return getattr(trainer.precision_plugin, "scaler", None)


def _own_file(checkpoint: Any, trainer: Any) -> str:
    """Returns the path of this rank's own state, beside the checkpoint or, for a symlink, its target."""
    path = os.path.realpath(checkpoint) if os.path.islink(checkpoint) else os.fspath(checkpoint)
    folder, name = os.path.split(path)
    if name.startswith("hpc_ckpt_"):  # Lightning reads all digits after this as the checkpoint's number
        return os.path.join(folder, f"dance_rank{trainer.global_rank}.{name.removesuffix('.ckpt')}")
    return f"{path}.dance_rank{trainer.global_rank}"
