"""Keeps the weights a few updates ahead of the optimizer's, as a part of ``optimizer.step()``.

Error feedback delivers a gradient late, on top of the lag of the optimizer's momentum. A gradient from where
the weights are heading makes up for that. Nothing here depends on the rank, so the ranks keep equal weights.
``moves.py`` has the arithmetic.
"""

from __future__ import annotations

import inspect
import logging
import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, TypedDict

import torch
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from dance.base.patching import PatchSet
from dance.lowrank.migration import convert_look_ahead
from dance.lowrank.moves import BufferedStep, MixedStep
from dance.lowrank.rollback import Trail
from dance.lowrank.settings import choose_encoding
from dance.step_hooks import (
    WeakHook,
    observe_optimizers,
    register_inner_post_hook,
    register_inner_pre_hook,
    stop_observing,
)

type Optimizers = Optimizer | Sequence[Optimizer]
type Length = float | Literal["auto"]
type _Step = MixedStep | BufferedStep
type _Arguments = tuple[tuple[object, ...], dict[str, object]]

_LOG = logging.getLogger("dance.lowrank")
_ADAM_STEPS = {inspect.unwrap(adam.step) for adam in (torch.optim.Adam, torch.optim.AdamW)}
_MAX_AUTOMATIC_LENGTH = 3.0
_SHARE_OF_LAG = 1 / 3
_MAX_MIXED_SHARE = 0.75  # taking a larger share out of the momentum again would amplify its rounding
_FADE_DECAY = 0.9  # for optimizers other than Adam


class LookAheadSnapshot(TypedDict):
    """The entries of `LookAhead.state_dict`."""

    updates: dict[str, torch.Tensor]  # by parameter name
    rates: dict[str, float]  # the learning rates of these updates
    ages: dict[str, int]  # by the name of a group's first parameter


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


def choose_length(group: Mapping[str, Any], bits: float | None = None) -> float:
    """Returns by how many updates a parameter group looks ahead. Without momentum that would harm.

    ``bits`` is the rate of "lowrank". SGD does not normalize its updates, so a length L divides its largest
    stable learning rate by 1 + 2 L. It gets only what the delay of the factors needs, which grows as they
    shrink.
    """
    length = min(_SHARE_OF_LAG * compute_lag(group), _MAX_AUTOMATIC_LENGTH)
    is_sgd = "dampening" in group
    if is_sgd and bits is not None and choose_encoding(bits).density < 1.0:
        return min(length, max(1.0, 1.0 / bits))
    return length


def compute_lag(group: Mapping[str, Any]) -> float:
    """Returns by how many steps the momentum of a parameter group delays its gradients, on average."""
    if "train_mode" in group:  # a schedule-free optimizer chooses by itself where gradients are taken
        return 0.0
    candidates = [group.get(key) for key in ("momentum", "beta1", "mu")]
    candidates.append((group.get("betas") or [None])[0])
    momentum = next((float(value) for value in candidates if value), 0.0)
    return momentum / (1.0 - momentum) if momentum < 1.0 else math.inf


def _list_inner_optimizers(optimizer: object) -> list[Optimizer]:
    """Returns the optimizers that a wrapper holds, such as ZeRO, SAM or that of a trainer."""
    attributes = tree_leaves(getattr(optimizer, "__dict__", {}))
    return [value for value in attributes if isinstance(value, Optimizer)]


@dataclass(kw_only=True)
class _Follower:
    """What the look-ahead keeps of one optimizer."""

    updates: dict[str, torch.Tensor] = field(default_factory=dict)  # see `BufferedStep`
    rates: dict[str, float] = field(default_factory=dict)  # likewise
    ages: dict[str, int] = field(default_factory=dict)  # the steps in which each group has looked ahead
    trail: Trail | None = None  # of the parameters that have updates
    steps: dict[str, _Step] = field(default_factory=dict)  # of its groups, while it steps
    call: dict[str, object] | None = None  # the keywords of that step, which differ from a nested one's
    opened_at: int = 0  # the latest backward pass at that time; after a newer one, that step has raised
    last_pass: int = 0  # the backward pass that its last step has used
    is_announced: bool = False

    def forget(self) -> None:
        self.updates.clear()
        self.rates.clear()
        self.ages.clear()
        self.trail = None

    def forget_replaced(self, place: str) -> None:
        """Drops the updates of the weights that the script has replaced, as in a rollback."""
        names = [] if self.trail is None else self.trail.find_replaced(place)
        if self.updates and self.updates.keys() <= set(names):
            self.ages.clear()
        for name in names:
            self.updates.pop(name, None)

    def follow_weights(self, params: Mapping[str, torch.Tensor]) -> None:
        """Makes the trail include those of ``params`` that are trained; their step is about to begin."""
        params = {name: param for name, param in params.items() if param.requires_grad}
        known_params = {} if self.trail is None else self.trail.params
        if not params.keys() <= known_params.keys():
            self.trail = Trail({**known_params, **params})

    def begin_steps(self) -> None:
        for name, step in self.steps.items():
            self.ages[name] = self.ages.get(name, 0) + 1
            step.begin()

    def shift(self, sign: int) -> None:
        for step in self.steps.values():
            step.shift(sign)


class LookAhead:
    """Follows every optimizer that steps a model's parameters, in the steps that use reduced gradients."""

    def __init__(self, length: Length) -> None:
        is_number = isinstance(length, (int, float)) and not isinstance(length, bool)
        if length != "auto" and not (is_number and 0 <= length < math.inf):
            raise ValueError(
                f'attach: expected look_ahead to be "auto" or a number of updates such as 3, got {length!r}'
            )
        self.length = length
        self.follows_muon = False  # whose updates are orthogonalized
        self.optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()  # also with a length of 0
        self._followers: weakref.WeakKeyDictionary[Optimizer, _Follower] = weakref.WeakKeyDictionary()
        self._names: dict[torch.Tensor, str] = {}
        self._loaded = _Follower()  # has what was loaded, until an optimizer steps those parameters
        self._patches = PatchSet()
        self._bits: float | None = None
        self._last_pass = 0

    @property
    def lacks_optimizer(self) -> bool:
        return self.length != 0 and not self._followers

    def find_length(self, group: Mapping[str, Any]) -> float:
        """Returns the length for a parameter group; a subclass may have another rule."""
        return choose_length(group, self._bits) if self.length == "auto" else self.length

    def add_optimizers(self, optimizers: Optimizers) -> None:
        for optimizer in optimizers if isinstance(optimizers, (list, tuple)) else [optimizers]:
            inner_optimizers = _list_inner_optimizers(optimizer)
            if isinstance(optimizer, Optimizer):
                self._follow(optimizer, is_wrapper=bool(inner_optimizers))
            elif not inner_optimizers:
                raise ValueError(
                    "attach: expected as optimizer a torch.optim.Optimizer or a list of them, "
                    f"got {type(optimizer).__name__}"
                )
            self.add_optimizers([inner for inner in inner_optimizers if inner not in self._followers])

    def _follow(self, optimizer: Optimizer, *, is_wrapper: bool) -> None:
        self.optimizers.add(optimizer)
        if optimizer in self._followers or self.length == 0:
            return
        self._followers[optimizer] = _Follower()
        self.follows_muon |= any(
            group.get("use_muon", "ns_steps" in group) for group in optimizer.param_groups
        )
        with suppress(AttributeError):  # many wrappers do not initialize their base class
            self._patches.on_undo(optimizer.register_load_state_dict_post_hook(WeakHook(self._forget)).remove)
        if not is_wrapper:
            self._patches.on_undo(register_inner_pre_hook(optimizer, WeakHook(self._before_step)).remove)
            self._patches.on_undo(register_inner_post_hook(optimizer, WeakHook(self._after_step)).remove)

    def notice_optimizer(self, optimizer: Optimizer) -> None:
        """Follows ``optimizer`` if it is new, and has parameters of this model."""
        if optimizer not in self._followers and not _list_params([optimizer]).isdisjoint(self._names):
            self.add_optimizers(optimizer)

    def check_parameters(self, params: Iterable[torch.Tensor]) -> None:
        """Raises ValueError if there are optimizers, but none for any of ``params``."""
        if self._followers and _list_params(self._followers).isdisjoint(params):
            raise ValueError(
                "attach: the optimizer has none of this model's parameters; pass the one that trains them, "
                "or look_ahead=0 if it works on copies"
            )

    def bind(self, params: Mapping[str, torch.Tensor]) -> None:
        """Takes the model's parameters by name; without any, it leaves the optimizers alone."""
        self._names = {param: name for name, param in params.items()}
        if self.length != 0:
            observe_optimizers(self)

    def close(self) -> None:
        """Removes its hooks. The weights stay where they are, and `state_dict` keeps its result."""
        self._names = {}
        self._patches.undo()
        stop_observing(self)

    def note_pass(self, bits: float | None = None) -> None:
        """Notes a backward pass whose gradients are reduced; by "lowrank", if it has ``bits``."""
        self._bits = bits
        self._last_pass += 1

    def _before_step(
        self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> _Arguments | None:
        follower = self._followers.get(optimizer)
        if follower is None or (follower.steps and follower.opened_at == self._last_pass):
            return None  # a wrapper that shares its hooks, or a subclass that calls its parent
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure) and not self._claim_pass(optimizer):
            return None
        follower.forget_replaced("before the step")
        follower.steps = self._plan_steps(optimizer, has_grads=not callable(closure))
        follower.call = kwargs
        follower.opened_at = self._last_pass
        follower.shift(-1)
        if not callable(closure):
            follower.begin_steps()
            return None
        run_closure = self._wrap_closure(optimizer, closure)
        if len(args) > 1:
            return (args[0], run_closure, *args[2:]), kwargs
        kwargs["closure"] = run_closure
        return args, kwargs

    def _wrap_closure(self, optimizer: Optimizer, closure: Callable[[], object]) -> Callable[[], object]:
        """Gives ``closure``, which is all of a training step under Lightning, the weights that are ahead."""
        follower = self._followers[optimizer]
        steps = follower.steps

        def run_closure() -> object:
            follower.shift(1)
            follower.steps = {}  # in case it raises
            if follower.trail is not None:
                follower.trail.resample()  # the two shifts have rounded the weights
            loss = closure()
            follower.forget_replaced("in the closure")
            follower.steps = steps
            follower.opened_at = self._last_pass
            follower.shift(-1)
            if self._claim_pass(optimizer):
                follower.begin_steps()
            return loss

        return run_closure

    def _claim_pass(self, optimizer: Optimizer) -> bool:
        """Returns whether this step will apply reduced gradients that the optimizer has not had yet."""
        follower = self._followers[optimizer]
        is_new = follower.last_pass != self._last_pass
        follower.last_pass = self._last_pass
        return is_new and not getattr(optimizer, "found_inf", False)  # a fused step then skips itself

    def _plan_steps(self, optimizer: Optimizer, *, has_grads: bool) -> dict[str, _Step]:
        """Returns the step of each group, by the name of its first parameter.

        The length fades in like a momentum. So no step jumps, and Adam's bias correction is not applied to
        the gradient that is mixed in.
        """
        follower = self._followers[optimizer]
        is_adam = inspect.unwrap(type(optimizer).step) in _ADAM_STEPS
        steps: dict[str, _Step] = {}
        for group in optimizer.param_groups:
            params = {self._names[param]: param for param in group["params"] if param in self._names}
            length = self.find_length(group)
            if length == 0 or not params:
                continue
            key = next(iter(params))
            for name in self._loaded.ages.keys() & params.keys():  # another rank may have another order
                follower.ages[key] = self._loaded.ages.pop(name)
            if is_adam and not any(optimizer.state.get(param) for param in params.values()):
                follower.ages.pop(key, None)  # the script has cleared the momentum
            age = follower.ages.get(key, 0) + 1
            beta1 = float(group["betas"][0]) if is_adam and not group["maximize"] else 0.0
            if length * (1.0 - beta1) <= _MAX_MIXED_SHARE * beta1:
                share = length * (1.0 - beta1) / beta1
                steps[key] = MixedStep(optimizer, params.values(), share * (1.0 - beta1**age))
            elif group.get("lr") != 0:
                for name in self._loaded.updates.keys() & params.keys():
                    follower.updates[name] = self._loaded.updates.pop(name)
                for name in self._loaded.rates.keys() & params.keys():
                    follower.rates[name] = self._loaded.rates.pop(name)
                follower.follow_weights(params)
                if has_grads:
                    params = {name: param for name, param in params.items() if param.grad is not None}
                lr = float(group.get("lr") or 1.0)
                faded_length = length * (1.0 - _FADE_DECAY**age)
                steps[key] = BufferedStep(
                    follower.updates, follower.rates, params, length=faded_length, lr=lr
                )
            if key in steps and not follower.is_announced:
                follower.is_announced = True
                means = "by its momentum" if isinstance(steps[key], MixedStep) else "with a copy of the last"
                name = type(optimizer).__name__
                _LOG.info("dance: %s.step() keeps the weights %.2g updates ahead, %s", name, length, means)
        return steps

    def _after_step(self, optimizer: Optimizer, _args: object, kwargs: object) -> None:
        follower = self._followers.get(optimizer)
        if follower is not None and follower.call is kwargs:
            follower.call = None  # its closure refers to the optimizer
            for step in follower.steps.values():
                step.finish()
            if follower.trail is not None:
                follower.trail.end_step()
            follower.steps = {}

    def _forget(self, optimizer: Optimizer) -> None:
        """Starts anew when the optimizer's momentum is replaced."""
        for loaded_optimizer in (optimizer, *_list_inner_optimizers(optimizer)):
            self._followers.get(loaded_optimizer, _Follower()).forget()

    def state_dict(self) -> LookAheadSnapshot:
        """Returns a snapshot with copies of the last updates, on the CPU. Adam has none."""
        snapshot: LookAheadSnapshot = {"updates": {}, "rates": {}, "ages": {}}
        for follower in (*self._followers.values(), self._loaded):
            for name, update in follower.updates.items():
                snapshot["updates"][name] = update.to("cpu", copy=True)
                if name in follower.rates:
                    snapshot["rates"][name] = follower.rates[name]
            snapshot["ages"].update(follower.ages)
        return snapshot

    def load_state_dict(self, snapshot: LookAheadSnapshot | None = None) -> None:
        """Continues from ``snapshot``; without one, the weights count as the optimizer's own."""
        for follower in self._followers.values():
            follower.forget()
        self._loaded = _Follower()
        if snapshot is not None and self.length != 0:
            state: LookAheadSnapshot = convert_look_ahead(snapshot)
            updates = {name: update.clone() for name, update in state["updates"].items()}
            self._loaded = _Follower(updates=updates, rates=dict(state["rates"]), ages=dict(state["ages"]))


def _list_params(optimizers: Iterable[Optimizer]) -> set[torch.Tensor]:
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return {param for group in groups for param in group["params"]}
