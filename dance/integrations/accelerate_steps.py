"""`StepTracker`: finds the ends of training steps in a loop under Accelerate.

Each model has its own `LocalSGD`. ``averaging.moved`` holds those whose model an optimizer has changed within
a step that has not ended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer

from dance.integrations.loaders import check_has_extra_batches
from dance.integrations.run import Run
from dance.local_sgd import LocalSGD
from dance.synchronous.training_state import list_params


class StepTracker:
    """Tells ``run`` of the steps of all optimizers that ``accelerator`` prepares.

    Of several optimizers for one model, the last prepared one ends a step, or one that steps a second time.
    """

    def __init__(self, accelerator: Accelerator, run: Run) -> None:
        self._accelerator = accelerator
        self._run = run
        # For each model, the optimizers that have stepped within a step that has not ended.
        self._stepped_optimizers: dict[LocalSGD, set[AcceleratedOptimizer]] = defaultdict(set)
        run.patches.wrap(accelerator, "prepare_optimizer", self._prepare_optimizer)
        run.patches.wrap(accelerator, "backward", self._backward)

    def clear(self) -> None:
        """Forgets all models."""
        self._stepped_optimizers.clear()

    def _prepare_optimizer(
        self,
        original: Callable[..., AcceleratedOptimizer],
        optimizer: torch.optim.Optimizer,
        *args: object,
        **kwargs: object,
    ) -> AcceleratedOptimizer:
        """Prepares ``optimizer``, and follows its steps unless it was prepared before."""
        self._run.check_optimizer(optimizer)
        wrapper = original(optimizer, *args, **kwargs)
        is_followed = "step" in vars(wrapper)  # `_follow` sets it on the instance
        if not is_followed:
            self._follow(wrapper)
        return wrapper

    def _follow(self, optimizer: AcceleratedOptimizer) -> None:
        """Adds ``optimizer`` to the run, and calls `_after_step` whenever it has really stepped."""
        run = self._run
        # The `eval()` of a schedule-free optimizer changes the weights, which are then averaged.
        run.add_optimizer(optimizer.optimizer, after_eval=run.averaging.sync_after_optimizer_eval)

        @run.patches.around(optimizer, "step")
        def step(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            result = original(*args, **kwargs)
            if self._accelerator.sync_gradients:  # not while gradients accumulate
                self._after_step(optimizer)
            return result

    def _after_step(self, optimizer: AcceleratedOptimizer) -> None:
        """Ends the training step of those models for which this step of ``optimizer`` completes one."""
        run = self._run
        if not run.is_local:
            run.end_step()
            return
        ending_sgds = []
        for local, model in run.averaging.models.items():
            if self._record_step(optimizer, local, model):
                ending_sgds.append(local)
        if ending_sgds:
            run.end_step(ending_sgds)
        for local in ending_sgds:
            if self._stepped_optimizers[local]:  # the next step has begun
                run.averaging.moved.add(local)

    def _record_step(self, optimizer: AcceleratedOptimizer, local: LocalSGD, model: torch.nn.Module) -> bool:
        """Notes a step of ``optimizer``, and returns whether it ends a step of ``model``."""
        optimizers = self._find_optimizers(model)
        if optimizer not in optimizers:
            return False
        averaging = self._run.averaging
        stepped_optimizers = self._stepped_optimizers[local]
        if local not in averaging.moved:  # it was averaged since
            stepped_optimizers.clear()
        is_last = optimizer is optimizers[-1]
        ends_step = is_last or optimizer in stepped_optimizers
        if ends_step:
            stepped_optimizers.clear()
        if not is_last:
            stepped_optimizers.add(optimizer)
            averaging.moved.add(local)
        return ends_step

    def _find_optimizers(self, model: torch.nn.Module) -> list[AcceleratedOptimizer]:
        """Returns the prepared optimizers of ``model``, in the order in which they were prepared."""
        optimizers = list(self._accelerator._optimizers)
        is_sharded = self._accelerator.is_fsdp2 or self._run.site is not None
        if is_sharded:
            return optimizers  # the model may show whole parameters in place of the optimizers' shards
        params = set(model.parameters())
        return [optimizer for optimizer in optimizers if params.intersection(list_params(optimizer))]

    def _backward(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Runs the backward pass, and checks that what it trains will reach the other ranks."""
        run = self._run
        if not run.states or (run.is_local and not self._accelerator._optimizers):
            raise ValueError("attach: nothing would be sent; pass model and optimizer to accelerator.prepare")
        if run.has_extra_steps and run.members is None:
            check_has_extra_batches(self._accelerator.gradient_state.active_dataloader)
        original(*args, **kwargs)
        for model in run.averaging.models.values():
            if self._find_optimizers(model):
                continue
            if any(param.grad is not None for param in model.parameters()):
                raise ValueError(
                    f"attach: a {type(model).__name__} has gradients but is never averaged; pass its "
                    "optimizer to accelerator.prepare, or freeze it with requires_grad_(False)"
                )
