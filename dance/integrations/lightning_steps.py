"""`ExtraSteps`: optimizer steps of a Lightning trainer that its counters and schedulers do not see."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from dance.integrations.extra_batches import draw_extra_batches


class ExtraSteps:
    """Takes the ``extra_steps`` of ``trainer``, between two of its batches."""

    def __init__(self, trainer: Any) -> None:
        if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
            raise ValueError(
                "attach: extra steps pass training_step a batch, but it takes dataloader_iter; let it take "
                "the batch, or leave extra_steps out"
            )
        self._trainer = trainer
        self._loaders = None
        self._batches: Iterator[Any] = iter(())

    def take_step(self) -> None:
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        first_index = loop.batch_idx - loop.batch_idx % trainer.accumulate_grad_batches
        with self._uncounted():
            loop.batch_progress.is_last_batch = False
            for count in range(trainer.accumulate_grad_batches):
                loop.batch_progress.current.ready = count + 1  # it decides when the optimizer steps
                arguments = loop._build_kwargs(OrderedDict(), self._next_batch(), first_index + count)
                if trainer.lightning_module.automatic_optimization:
                    loop.automatic_optimization.run(trainer.optimizers[0], first_index + count, arguments)
                else:
                    loop.manual_optimization.run(arguments)

    def _next_batch(self) -> Any:
        trainer = self._trainer
        loaders = trainer.fit_loop._combined_loader
        if loaders is not self._loaders:  # they may be reloaded for each epoch
            self._loaders = loaders
            endless = type(loaders)(loaders.iterables)
            endless.flattened = [draw_extra_batches(loader) for loader in loaders.flattened]
            self._batches = iter(endless)
        batch, _, _ = next(self._batches)
        batch = trainer.precision_plugin.convert_input(batch)
        batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return trainer.strategy.batch_to_device(batch, dataloader_idx=0)

    @contextmanager
    def _uncounted(self) -> Iterator[None]:
        loop = self._trainer.fit_loop.epoch_loop
        counters = (
            loop.batch_progress,
            loop.automatic_optimization.optim_progress,
            loop.manual_optimization.optim_step_progress,
        )
        with ExitStack() as stack:
            for counter in counters:
                stack.callback(counter.load_state_dict, counter.state_dict())
            for config in self._trainer.lr_scheduler_configs:  # a manual training_step steps them
                config.scheduler.step = lambda *args, **options: None
                stack.callback(delattr, config.scheduler, "step")
            yield
