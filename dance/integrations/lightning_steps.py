"""`ExtraSteps`: optimizer steps of a Lightning trainer that its counters and schedulers do not see."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from dance.base.patching import PatchSet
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
        """Trains on as many extra batches as one optimizer step accumulates."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        # The extra batches repeat the indices of the latest step's batches.
        first_index = loop.batch_idx - loop.batch_idx % trainer.accumulate_grad_batches
        with self._hide_steps():
            loop.batch_progress.is_last_batch = False
            for offset in range(trainer.accumulate_grad_batches):
                loop.batch_progress.current.ready = offset + 1  # it decides when the optimizer steps
                arguments = loop._build_kwargs(OrderedDict(), self._next_batch(), first_index + offset)
                if trainer.lightning_module.automatic_optimization:
                    loop.automatic_optimization.run(trainer.optimizers[0], first_index + offset, arguments)
                else:
                    loop.manual_optimization.run(arguments)

    def _next_batch(self) -> Any:
        """Returns the next extra batch, converted and moved as Lightning does with its own."""
        trainer = self._trainer
        loaders = trainer.fit_loop._combined_loader
        if loaders is not self._loaders:  # they may be reloaded for each epoch
            self._loaders = loaders
            # A second `CombinedLoader` reads the same data endlessly, without advancing the trainer's.
            endless_loader = type(loaders)(loaders.iterables)
            endless_loader.flattened = [draw_extra_batches(loader) for loader in loaders.flattened]
            self._batches = iter(endless_loader)
        batch, _, _ = next(self._batches)
        batch = trainer.precision_plugin.convert_input(batch)
        batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        return trainer.strategy.batch_to_device(batch, dataloader_idx=0)

    @contextmanager
    def _hide_steps(self) -> Iterator[None]:
        """Turns the schedulers off within the block, and restores the trainer's counters after it."""
        loop = self._trainer.fit_loop.epoch_loop
        counters = (
            loop.batch_progress,
            loop.automatic_optimization.optim_progress,
            loop.manual_optimization.optim_step_progress,
        )
        with PatchSet() as patches:
            for counter in counters:
                patches.on_undo(partial(counter.load_state_dict, counter.state_dict()))
            for config in self._trainer.lr_scheduler_configs:  # a manual training_step steps them
                patches.set(config.scheduler, "step", lambda *args, **options: None)
            yield
