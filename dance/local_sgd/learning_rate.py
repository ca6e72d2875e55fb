"""`RateScale`: raises the inner learning rate by the square root of the number of ranks (``scale_lr``).

Adam divides a gradient by its running size, which is mostly noise. DDP gives it the mean of N gradients,
whose noise is sqrt(N) times smaller, so that the part they have in common moves the weights sqrt(N) times as
far as at a rank alone. Averaging the ranks' weights later does not make up for that, but this factor does: to
first order, the mean of the ranks then takes DDP's steps. Steps of SGD are proportional to the gradient, so
their mean is DDP's step already.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from torch.optim import Optimizer

from dance.state.scaled_rates import RESTORERS
from dance.step_hooks import register_inner_post_hook, register_inner_pre_hook

# These add weight decay to the gradient, unless a group says otherwise. Others subtract lr * decay.
_COUPLED_OPTIMIZERS = {"Adadelta", "Adagrad", "Adam", "Adamax", "NAdam", "RAdam", "RMSprop"}
_HOOKS: WeakKeyDictionary[Optimizer, _Hooks] = WeakKeyDictionary()


class RateScale:
    """Scales the steps of optimizers while it is alive, for the mean of ``learners`` models.

    ``learners`` is a number, or a function that returns it if it can change.
    """

    def __init__(self, learners: float | Callable[[], float], optimizers: Iterable[Optimizer] = ()) -> None:
        self._learners = learners
        self.optimizers: list[Optimizer] = []
        for optimizer in optimizers:
            self.add(optimizer)

    def add(self, optimizer: Any) -> None:
        """Scales the steps of ``optimizer``, in place of any other `RateScale`."""
        while isinstance(getattr(optimizer, "optimizer", None), Optimizer):  # wrapped by a trainer
            optimizer = optimizer.optimizer
        if optimizer not in self.optimizers:
            self.optimizers.append(optimizer)
        if optimizer not in _HOOKS:
            _HOOKS[optimizer] = _Hooks(optimizer)
            RESTORERS[optimizer] = _HOOKS[optimizer].restore_settings
        _HOOKS[optimizer].scale = ref(self)

    def close(self) -> None:
        """Removes the hooks from the optimizers that no other `RateScale` has taken over."""
        for optimizer in self.optimizers:
            if optimizer in _HOOKS and _HOOKS[optimizer].scale() is self:
                _HOOKS.pop(optimizer).remove()
                del RESTORERS[optimizer]

    def factor(self, optimizer: Optimizer) -> float:
        """Returns the factor of the learning rate of ``optimizer``."""
        class_names = [base.__name__ for base in type(optimizer).__mro__]
        if any("SGD" in name or name == "LBFGS" for name in class_names):
            return 1.0
        num_learners = self._learners() if callable(self._learners) else self._learners
        return math.sqrt(num_learners)

    def __reduce__(self) -> tuple[object, ...]:
        return RateScale, (self._learners, self.optimizers)  # copies of optimizers have no hooks


class _ScaledSetting(NamedTuple):
    """An entry of a parameter group that is changed for the duration of one step."""

    param_group: dict[str, Any]
    key: str
    original_value: object
    scaled_value: object


class _Hooks:
    """Changes the settings of one optimizer during its steps only, so that schedulers never see it."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.scale: Callable[[], RateScale | None] = lambda: None  # a weak reference, set by `RateScale.add`
        self._settings: list[_ScaledSetting] = []
        self._handles = [
            register_inner_pre_hook(optimizer, self._before_step),
            register_inner_post_hook(optimizer, self.restore_settings),
        ]

    def remove(self) -> None:
        self.restore_settings()
        for handle in self._handles:
            handle.remove()

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Scales the settings. Returns the arguments of the step with another closure, if it has one."""
        self._scale_settings(optimizer)
        if not self._settings:
            return None
        if callable(kwargs.get("closure")):
            return args, {**kwargs, "closure": self._wrap_closure(optimizer, kwargs["closure"])}
        if len(args) > 1 and callable(args[1]) and _takes_closure_first(optimizer):
            return (args[0], self._wrap_closure(optimizer, args[1]), *args[2:]), kwargs
        return None

    def _wrap_closure(self, optimizer: Optimizer, closure: Callable[..., object]) -> Callable[..., object]:
        """Returns a ``closure`` that runs with the script's settings, which it may read and change."""

        def run_closure(*args: object, **kwargs: object) -> object:
            earlier_settings = self._settings
            self.restore_settings()
            loss = closure(*args, **kwargs)
            self._scale_settings(optimizer)
            self._settings += earlier_settings  # ZeRO has copied those values, and will write them back
            return loss

        return run_closure

    def _scale_settings(self, optimizer: Optimizer) -> None:
        """Multiplies the learning rates by the factor before a step, and divides decoupled weight decay."""
        # Settings are still scaled if the previous step has raised, or in a nested ``super().step()``.
        self.restore_settings()
        scale = self.scale()
        factor = 1.0 if scale is None else scale.factor(optimizer)
        if factor == 1.0:
            return
        for group in optimizer.param_groups:
            if group.get("lr") is None:
                continue
            self._multiply(group, "lr", factor)
            if group.get("weight_decay") and _is_decoupled(optimizer, group):
                self._multiply(group, "weight_decay", 1.0 / factor)  # weights shrink as under DDP

    def _multiply(self, group: dict[str, Any], key: str, factor: float) -> None:
        """Multiplies ``group[key]`` by ``factor``, and remembers its value for `restore_settings`."""
        scaled_value = group[key] * factor
        self._settings.append(_ScaledSetting(group, key, group[key], scaled_value))
        group[key] = scaled_value  # last, since a signal may arrive between any two lines

    def restore_settings(self, *_: object) -> None:
        """Gives the scaled settings their original values back."""
        for group, key, original_value, scaled_value in self._settings:
            if group[key] is scaled_value:  # unless the step itself has set another
                group[key] = original_value
        self._settings = []


def _takes_closure_first(optimizer: Optimizer) -> bool:
    return list(inspect.signature(type(optimizer).step).parameters)[1:2] == ["closure"]


def _is_decoupled(optimizer: Optimizer, group: Mapping[str, Any]) -> bool:
    """Returns whether the weight decay of ``group`` is proportional to its learning rate."""
    if group.get("decoupled_weight_decay"):
        return True
    torch_class = next(base for base in type(optimizer).__mro__ if base.__module__.startswith("torch."))
    return torch_class.__name__ not in _COUPLED_OPTIMIZERS
