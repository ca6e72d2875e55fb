"""What precedes any optimizer step of the process: the checks of `StepWatch`, and the generator's losses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.base.patching import PatchSet
from dance.distributed.devices.pcie import are_finite
from dance.gan.attached.base.role import LOG, USE_DATA_PARALLEL, Role
from dance.gan.attached.diagnostics.habits import refuse_step_outside
from dance.gan.attached.loop import Loop

type LossFunction = Callable[[int], Tensor | None]


class StepWatch:
    """The ``joint_optimizers`` must step within the loop. ``rescue`` returns the end of the refusal."""

    def __init__(
        self, role: Role, loop: Loop, joint_optimizers: Sequence[Optimizer], rescue: Callable[[], str]
    ) -> None:
        self._has_stepped = False  # in this epoch
        self._role = role
        self._loop = loop
        self._joint_optimizers = joint_optimizers
        self._rescue = rescue
        self._steps_outside = Counter[Optimizer]()  # since the last loop
        self._allowed_steps = 0
        self._first_marks: list[tuple[int, int]] = []
        self._first_remote_steps = 0

    def begin_epoch(self) -> None:
        self._has_stepped = False
        self._first_marks = self._mark_grads()
        self._first_remote_steps = self._role.remote_steps
        self._steps_outside.clear()
        self._allowed_steps = self._role.steps_after_loop

    def has_trained(self) -> bool:
        """Returns whether this epoch has had a step, or has accumulated gradients for a later one."""
        has_stepped = self._has_stepped or self._role.remote_steps != self._first_remote_steps
        return has_stepped or self._mark_grads() != self._first_marks

    def _mark_grads(self) -> list[tuple[int, int]]:
        grads = (parameter.grad for parameter in self._role.models.trained_parameters())
        return [(id(grad), grad._version) for grad in grads if grad is not None]

    def before_step(self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Checks, and saves when that is due. Torch calls this hook before any optimizer steps."""
        if optimizer not in self._role.models.optimizers:
            if self._loop.in_body and self._joint_optimizers:
                self._check_third_optimizer(optimizer)
            return
        if not self._loop.is_working and optimizer in self._joint_optimizers:
            self._check_step_outside(optimizer, has_closure=any(map(callable, (*args[1:], *kwargs.values()))))
        self._has_stepped = True
        # Rank 0 steps its optimizer without running the body of the loop, if it has no data or has left.
        if not self._role.takes_data or self._loop.has_trained_since_exit:
            self._loop.save_if_due()

    def _check_step_outside(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        """A step changes nothing without gradients, or a closure that computes them."""
        grads = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
        if has_closure or any(grad is not None for grad in grads):
            self._steps_outside[optimizer] += 1
            if self._steps_outside[optimizer] > self._allowed_steps:
                refuse_step_outside(self._rescue())

    def _check_third_optimizer(self, optimizer: Optimizer) -> None:
        """Refuses an optimizer that trains a parameter which this rank does not exchange with others."""
        shared = set(self._role.models.trained_parameters())
        if all(shared.issuperset(group["params"]) for group in optimizer.param_groups):
            return
        remedy = f", and for a second generator or an encoder also {USE_DATA_PARALLEL}"
        raise RuntimeError(
            f"attach: this site steps a third optimizer ({type(optimizer).__name__}), whose parameters "
            "nobody shares. Pass attach lists of networks and of their "
            f"optimizers{remedy if self._role.options.is_model_parallel else ''}"
        )


class GeneratorLosses:
    """The losses of `AttachedGan.add_generator_loss`, which run where the generator is."""

    def __init__(self, get_step: Callable[[], int], optimizer: Optimizer | None) -> None:
        """``get_step`` returns the next update's step. In the data parallel layout there is no optimizer."""
        self._get_step = get_step
        self._optimizer = optimizer
        self._functions: list[LossFunction] = []
        self._patches = PatchSet()

    def add(self, function: LossFunction) -> None:
        if self._optimizer is None:
            raise ValueError(
                "attach: in the data parallel layout each site has the generator; compute this loss in the "
                "training step, and leave out gan.add_generator_loss"
            )
        if not callable(function):
            raise ValueError(
                f"attach: gan.add_generator_loss got a {type(function).__name__}; before the loop, pass it a "
                "function that takes the step and returns the loss"
            )
        if not self._functions:
            self._patches.on_undo(register_optimizer_step_pre_hook(self._before_step).remove)
        self._functions.append(function)

    def close(self) -> None:
        self._patches.undo()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        """Is a global pre hook, which torch runs before the script's own, and so before their clipping."""
        if optimizer is not self._optimizer:
            return
        for function in self._functions:
            with torch.enable_grad():
                loss = function(self._get_step())
                if loss is None:
                    continue
                if not are_finite([loss]):
                    LOG.warning("dance.gan: an added loss is NaN or infinite; the generator steps without it")
                    continue
                scale = getattr(optimizer, "grad_scale", None)  # which a fused optimizer has yet to remove
                torch.autograd.backward(loss if scale is None else loss * scale)
