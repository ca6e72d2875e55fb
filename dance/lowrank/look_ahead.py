"""Takes gradients a few updates ahead of the optimizer's weights.

Error feedback delivers a gradient late, on top of the lag of the optimizer's momentum. A gradient from where
the weights are heading makes up for that. The model is ahead only from a training forward pass to the end of
the backward pass, so evaluations, checkpoints and the optimizer see the weights that they would expect.

Where the weights are heading also depends on the residual, which the optimizer has yet to get. Without that
knowledge a rank would find the same gradient again and again until it is delivered, and overshoot. So each
rank steers its offset by the signs of its own residual::

    offset = length * (update - steering * |update| * sign(residual))

The last update gives the magnitude, so this needs neither the optimizer's state nor the loss scale.
"""

from __future__ import annotations

import logging
import math
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, TypeAlias, TypedDict

import torch
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from dance.lowrank.moves import Move, measure_and_steer, move_weights

Optimizers: TypeAlias = Optimizer | Sequence[Optimizer]
Length: TypeAlias = float | Literal["auto"]
_Arguments: TypeAlias = tuple[tuple[object, ...], dict[str, object]]

_MAX_AUTOMATIC_LENGTH = 3.0
_SHARE_OF_LAG = 1 / 3
_STEERING_PER_ROOT_OF_AGE = 0.25  # a residual grows like a random walk
_FULLY_STEERED_RANKS = 4  # among more, a rank's residual says less about the sum of all
_WATCHED_PASSES = 32
_MAX_DISCARDED_PASSES = 4  # of those; a GradScaler that has found its scale skips fewer


class LookAheadSnapshot(TypedDict):
    offsets: dict[str, torch.Tensor]  # by parameter name
    trains_in_eval_mode: bool


@dataclass(frozen=True)
class Backlog:
    """What one of ``world`` ranks has not sent: residuals by parameter name, and their mean age in steps."""

    residuals: dict[str, torch.Tensor] = field(default_factory=dict)
    age: float = 0.0
    world: int = 1

    @property
    def steering(self) -> float:
        steering = min(_STEERING_PER_ROOT_OF_AGE * math.sqrt(self.age), 1.0)
        return steering * min(_FULLY_STEERED_RANKS / self.world, 1.0)


def make_look_ahead(optimizers: Optimizers | None, length: Length | None) -> LookAhead | None:
    """Returns the look-ahead for the options ``optimizer`` and ``look_ahead``; None if neither is given."""
    if optimizers is None and length is None:
        return None
    look_ahead = LookAhead("auto" if length is None else length)
    if optimizers is not None:
        look_ahead.add_optimizers(optimizers)
    elif length != 0:
        raise ValueError(f"attach: look_ahead={length!r} follows the optimizer; pass optimizer=optimizer too")
    return look_ahead


def require_look_ahead(look_ahead: LookAhead | None, codec: object) -> None:
    if look_ahead is None:
        raise ValueError(
            f"attach: the codec {str(codec)!r} needs the optimizer, to take gradients ahead of its updates; "
            "pass optimizer=optimizer, or a list of all optimizers of this model"
        )


def choose_length(group: Mapping[str, Any]) -> float:
    """Returns by how many updates a parameter group looks ahead. Without momentum that would harm."""
    if "train_mode" in group:  # a schedule-free optimizer chooses by itself where gradients are taken
        return 0.0
    candidates = [group.get(key) for key in ("momentum", "beta1", "mu")]
    candidates.append((group.get("betas") or [None])[0])
    momentum = next((float(value) for value in candidates if value), 0.0)
    lag = momentum / (1.0 - momentum) if momentum < 1.0 else math.inf
    return min(_SHARE_OF_LAG * lag, _MAX_AUTOMATIC_LENGTH)


def is_muon(group: Mapping[str, Any]) -> bool:
    """Returns whether a parameter group's updates are orthogonalized, which mixes a matrix's elements."""
    return bool(group.get("use_muon", "ns_steps" in group))


class LookAhead:
    """Moves a model's weights ahead and back, with one buffer per parameter.

    Between steps a buffer holds the offset: ``length`` times the last update. While the model is ahead, and
    during an optimizer's step, it holds the weights instead, so these come back exactly in any dtype.
    """

    def __init__(self, length: Length) -> None:
        is_number = isinstance(length, (int, float)) and not isinstance(length, bool)
        if length != "auto" and not (is_number and 0 <= length < math.inf):
            raise ValueError(
                f'attach: expected look_ahead to be "auto" or a number of updates such as 3, got {length!r}'
            )
        self.length = length
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._params: dict[str, torch.Tensor] = {}
        self._names: dict[int, str] = {}  # by id of the parameter
        self._offsets: dict[str, torch.Tensor] = {}
        self._old_weights: dict[str, torch.Tensor] = {}  # the buffers of an optimizer that is in its step
        self._backlog = Backlog()
        self._module_hooks: list[RemovableHandle] = []
        self._is_ahead = False
        self._is_in_eval_mode = False  # in the latest forward pass with gradients
        self._trains_in_eval_mode = False
        self._num_passes = 0
        self._num_updates = 0

    @property
    def lacks_optimizer(self) -> bool:
        return self.length != 0 and not self._optimizers

    @property
    def follows_muon(self) -> bool:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        return any(map(is_muon, groups))

    def add_optimizers(self, optimizers: Optimizers) -> None:
        for optimizer in optimizers if isinstance(optimizers, (list, tuple)) else [optimizers]:
            while isinstance(getattr(optimizer, "optimizer", None), Optimizer):  # a trainer's wrapper
                optimizer = optimizer.optimizer  # type: ignore[union-attr]
            if not isinstance(optimizer, Optimizer):
                raise ValueError(
                    "attach: expected as optimizer a torch.optim.Optimizer or a list of them, "
                    f"got {type(optimizer).__name__}"
                )
            if optimizer not in self._optimizers and self.length != 0:
                self._optimizers.add(optimizer)
                optimizer.register_step_pre_hook(_WeakHook(self._before_step))
                optimizer.register_step_post_hook(_WeakHook(self._after_step))

    def check_parameters(self, params: Iterable[torch.Tensor]) -> None:
        """Raises ValueError if there are optimizers, but none for any of ``params``."""
        trained_ids: set[int] = set()
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                trained_ids.update(map(id, group["params"]))
        if trained_ids and trained_ids.isdisjoint(map(id, params)):
            raise ValueError(
                "attach: the optimizer has none of this model's parameters; pass the one that trains them, "
                "or look_ahead=0 if it works on copies"
            )

    def bind(
        self, wrapper: torch.nn.Module, model: torch.nn.Module, params: Mapping[str, torch.Tensor]
    ) -> None:
        """Follows the forward passes of ``wrapper``, which is or contains ``model``."""
        self.unbind()
        self._params = dict(params)
        self._names = {id(param): name for name, param in params.items()}
        self._module_hooks = [
            wrapper.register_forward_pre_hook(_WeakHook(self._before_forward), prepend=True),
            wrapper.register_forward_hook(_WeakHook(self._after_forward)),
            # For a forward pass that no backward pass has followed, as after Ctrl-C.
            model.register_state_dict_pre_hook(_WeakHook(self.go_back)),  # type: ignore[no-untyped-call]
            model.register_load_state_dict_pre_hook(_WeakHook(self._before_load)),  # type: ignore[no-untyped-call]
        ]

    def unbind(self) -> None:
        self.go_back()
        for hook in self._module_hooks:
            hook.remove()
        self._params = {}
        self._names = {}
        self._backlog = Backlog()

    def steer_by(self, backlog: Backlog) -> None:
        """Keeps the ``backlog`` of a backward pass for the next step of the optimizers."""
        self._backlog = backlog

    def go_back(self, *_: object) -> None:
        """Gives the model the optimizer's weights again."""
        if self._is_ahead:
            self._is_ahead = False
            move_weights(Move.BACK, self._pair(self._offsets))

    def _go_ahead(self) -> None:
        if not self._is_ahead:
            self._fit_offsets()
            move_weights(Move.AHEAD, self._pair(self._offsets))
            self._is_ahead = True

    def _before_forward(self, module: torch.nn.Module, _: object) -> None:
        is_in_eval_mode = not (module.training and getattr(module, "module", module).training)
        may_train = self._trains_in_eval_mode or not is_in_eval_mode
        if not may_train:
            self.go_back()
        if torch.is_grad_enabled():
            self._is_in_eval_mode = is_in_eval_mode
            if may_train:
                self._go_ahead()

    def _after_forward(self, _module: torch.nn.Module, _inputs: object, outputs: object) -> None:
        if self._is_ahead:
            for output in tree_leaves(outputs):
                if isinstance(output, torch.Tensor) and output.grad_fn is not None:
                    output.grad_fn.register_prehook(self._before_backward)

    def _before_backward(self, _grads: object) -> None:
        """Gives the backward pass the weights of its forward pass, whatever has happened in between."""
        self._go_ahead()
        if not torch.is_grad_enabled():  # with create_graph, as for a gradient penalty, another pass follows
            torch.autograd.Variable._execution_engine.queue_callback(self.go_back)

    def _before_load(self, *_: object) -> None:
        """Lets a script that has diverged return to an earlier checkpoint."""
        self.go_back()
        for offset in self._offsets.values():
            offset.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)

    def count_fresh_gradients(self) -> None:
        """Notes a backward pass after ``zero_grad``, and warns if the optimizer often does not get one."""
        self._num_passes += 1
        if self._num_passes == _WATCHED_PASSES:
            self._num_updates = 0
        is_due = self._num_passes == 2 * _WATCHED_PASSES
        if is_due and 0 < self._num_updates < _WATCHED_PASSES - _MAX_DISCARDED_PASSES:
            warnings.warn(
                f"attach: only {self._num_updates} of {_WATCHED_PASSES} backward passes led to an optimizer "
                "step, but error feedback delivers parts of the others later. Run such passes, like a "
                "generator's through its discriminator, under this module's no_sync()",
                stacklevel=2,
            )

    def _before_step(
        self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> _Arguments | None:
        """Keeps the old weights; if a closure computes the gradients, as under Lightning, only after it."""
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._keep_old_weights(optimizer)
            return None

        def run_closure() -> object:
            loss = closure()
            self._keep_old_weights(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], run_closure, *args[2:]), kwargs
        return args, kwargs | {"closure": run_closure}

    def _keep_old_weights(self, optimizer: Optimizer) -> None:
        self.go_back()
        self._fit_offsets()
        self._trains_in_eval_mode = self._is_in_eval_mode
        for group in optimizer.param_groups:
            length = self._get_length(group)
            buffers = {}
            for name in self._list_names(group):
                buffer = self._offsets.pop(name, None)
                if length > 0 and self._params[name].requires_grad:
                    buffers[name] = torch.empty_like(self._get_weights(name)) if buffer is None else buffer
            if buffers:
                torch._foreach_copy_(list(buffers.values()), [self._get_weights(name) for name in buffers])
            self._old_weights |= buffers

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        self._num_updates += 1
        for group in optimizer.param_groups:
            names = self._list_names(group)
            buffers = {name: self._old_weights.pop(name) for name in names if name in self._old_weights}
            backlog = Backlog() if is_muon(group) else self._backlog
            self._measure_offsets(buffers, self._get_length(group), backlog)
            self._offsets |= buffers

    def _measure_offsets(self, buffers: Mapping[str, torch.Tensor], length: float, backlog: Backlog) -> None:
        """Replaces the old weights in ``buffers`` by the offsets for the next forward pass."""
        steered = {name: buffer for name, buffer in buffers.items() if name in backlog.residuals}
        straight = {name: buffer for name, buffer in buffers.items() if name not in steered}
        residuals = [backlog.residuals.pop(name) for name in steered]
        measure_and_steer(self._pair(steered), residuals, length, backlog.steering)
        move_weights(Move.MEASURE, self._pair(straight), length)

    def _get_length(self, group: Mapping[str, Any]) -> float:
        return choose_length(group) if self.length == "auto" else self.length

    def _list_names(self, group: Mapping[str, Any]) -> list[str]:
        """Returns the names of those parameters of an optimizer's ``group`` that are in this model."""
        return [self._names[id(param)] for param in group["params"] if id(param) in self._names]

    def _get_weights(self, name: str) -> torch.Tensor:
        """Returns this rank's elements of a parameter, as a tensor whose changes autograd does not see."""
        param = self._params[name]
        local: torch.Tensor = param.detach().to_local() if hasattr(param, "to_local") else param  # type: ignore[attr-defined]
        return local.data

    def _fit_offsets(self) -> None:
        """Moves offsets to their parameters, which may have moved, and drops those that fit none."""
        for name, offset in list(self._offsets.items()):
            weights = self._get_weights(name) if name in self._params else None
            if weights is None or weights.shape != offset.shape:
                del self._offsets[name]
            else:
                self._offsets[name] = offset.to(weights)

    def _pair(self, buffers: Mapping[str, torch.Tensor]) -> list[tuple[torch.Tensor, torch.Tensor]]:
        return [(self._get_weights(name), buffer) for name, buffer in buffers.items()]

    def state_dict(self) -> LookAheadSnapshot:
        """Returns a snapshot with copies of the offsets, on the CPU."""
        self.go_back()
        offsets = {name: offset.to("cpu", copy=True) for name, offset in self._offsets.items()}
        return {"offsets": offsets, "trains_in_eval_mode": self._trains_in_eval_mode}

    def load_state_dict(self, snapshot: LookAheadSnapshot | None = None) -> None:
        """Continues from ``snapshot``; without one, the next gradient is taken at the weights themselves."""
        self.go_back()
        self._offsets = {}
        self._backlog = Backlog()
        if snapshot is not None and self.length != 0:
            self._offsets = {name: offset.clone() for name, offset in snapshot["offsets"].items()}
            self._trains_in_eval_mode = snapshot["trains_in_eval_mode"]


class _WeakHook:
    """Calls a method while its object lives, outside of `torch.compile`. Copies and pickles do nothing."""

    def __init__(self, method: Callable[..., object]) -> None:
        method_ref = weakref.WeakMethod(method)

        def call(*args: object) -> object:
            live_method = method_ref()
            return None if live_method is None else live_method(*args)

        self._call = torch.compiler.disable(call)  # type: ignore[no-untyped-call]

    def __call__(self, *args: object) -> Any:
        return self._call(*args)

    def __reduce__(self) -> tuple[object, ...]:
        # A saved model must load without dance. This call takes any arguments, and its level is never logged.
        return partial, (logging.getLogger("dance").log, logging.NOTSET, "")
