"""`DiscardWatch`: finds the averaged gradients that a script clears without an optimizer step.

Their residuals must not reach later steps. Nothing tells whether the script has thrown such a gradient away,
or has copied it for a later step. A fine codec is right in both cases, so a parameter gets one while its
gradients are discarded *habitually*: at intervals of at most `HABIT_PASSES` averaged passes.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterable, Mapping
from typing import TypedDict

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.base.patching import PatchSet
from dance.lowrank.moves import get_local_weights
from dance.step_hooks import (
    WeakHook,
    hook_parameters,
    observe_optimizers,
    register_inner_post_hook,
    stop_observing,
)

HABIT_PASSES = 32


class DiscardSnapshot(TypedDict):
    """The state of a `DiscardWatch`, by parameter name."""

    discarded: list[str]
    habitual: list[str]
    ages: dict[str, int]


class ArrivalHook(WeakHook):
    """Makes a watch look at the gradients before a backward pass adds to one. It changes none."""

    __torch_unserializable__ = True  # torch.save then leaves it out without a warning

    def __init__(self, watch: DiscardWatch) -> None:
        super().__init__(watch.check_gradients)
        self._unstepped = watch.unstepped

    def __call__(self, *_: object) -> None:
        if self._unstepped:
            self._call()


class DiscardWatch:
    """Follows the averaged passes of a model and the steps of its optimizers. It sends nothing.

    Gradients are equal at all ranks, so all find the same. Parameters without a torch optimizer are never
    reported, since nothing shows their updates.

    Attributes:
        unstepped: The parameters with an averaged gradient that no optimizer has stepped.
        habitual: Those that need a fine codec.
        last_names: Those of the last averaged pass; none once an update by hand has cleared any.
    """

    def __init__(self) -> None:
        self.unstepped: set[str] = set()
        self.habitual: set[str] = set()
        self.last_names: set[str] = set()
        self._params: dict[str, Tensor] = {}
        self._names: dict[int, str] = {}  # by id, since to hash a tensor is slow
        self._optimizers: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()
        self._accumulated: set[str] = set()  # that were unstepped before their last pass, too
        self._discarded: set[str] = set()  # since the last averaged pass
        self._ownerless: set[str] = set()  # that were cleared before any optimizer of theirs was known
        self._ages: dict[str, int] = {}  # the passes since the latest discard
        self._checked_pass: int | None = None
        self._patches = PatchSet()

    def bind(self, params: Mapping[str, Tensor], optimizers: Iterable[Optimizer]) -> None:
        """Takes the model's parameters by name. It notices further optimizers when they step."""
        self.close()
        self._params = dict(params)
        self._names = {id(param): name for name, param in params.items()}
        observe_optimizers(self)
        for optimizer in optimizers:
            self.notice_optimizer(optimizer)

    def hook_parameters(self) -> None:
        """Makes autograd call `check_gradients`."""
        hook_parameters(self._params.values(), Tensor.register_hook, ArrivalHook(self), self._patches)

    def close(self) -> None:
        """Removes its hooks."""
        self._patches.undo()
        self._optimizers.clear()
        stop_observing(self)

    def notice_optimizer(self, optimizer: Optimizer) -> None:
        """Follows ``optimizer`` if it is new, and has parameters of this model."""
        if optimizer in self._optimizers or not hasattr(optimizer, "_optimizer_step_post_hooks"):
            return  # many wrappers do not initialize their base class; the inner optimizer is noticed
        names = self.list_names(optimizer)
        if not names:
            return
        self._optimizers[optimizer] = None
        self._patches.on_undo(register_inner_post_hook(optimizer, WeakHook(self._after_step)).remove)
        self._discarded |= self._ownerless & names
        self._ownerless -= names

    def list_names(self, optimizer: Optimizer) -> set[str]:
        """Returns the model's parameters that ``optimizer`` has."""
        keys = [id(param) for group in optimizer.param_groups for param in group["params"]]
        return {self._names[key] for key in keys if key in self._names}

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if self.unstepped and not getattr(optimizer, "found_inf", False):  # a fused step then skips itself
            self.unstepped -= self.list_names(optimizer)

    def check_gradients(self) -> None:
        """Notes which unstepped gradients were cleared. Call it in a pass, before that adds to any.

        A single gradient may be zero or missing by chance, so those of an optimizer count together.
        """
        backward_pass = torch._C._current_graph_task_id()
        if not self.unstepped or backward_pass == self._checked_pass:
            return
        self._checked_pass = backward_pass
        remaining = set(self.unstepped)
        for optimizer in list(self._optimizers):
            names = remaining & self.list_names(optimizer)
            remaining -= names
            if self._are_cleared(names):
                self._discarded |= names
                self.unstepped -= names
        is_missing = [self._params[name].grad is None for name in remaining]
        if remaining and all(is_missing):
            self._ownerless |= remaining
            self.unstepped -= remaining
        elif remaining and self.is_accumulating and (any(is_missing) or self._are_cleared(remaining)):
            self.last_names = set()  # an update by hand may clear only some gradients, or leave zeros

    @property
    def is_accumulating(self) -> bool:
        """Whether this pass adds to the gradients of the last averaged one: none was stepped or cleared."""
        return bool(self.last_names) and self.last_names <= self.unstepped

    def _are_cleared(self, names: Iterable[str]) -> bool:
        with torch._C.DisableTorchFunctionSubclass():  # this is no reading by the script
            grads = [self._params[name].grad for name in names]
            return not any(grad is not None and get_local_weights(grad).any() for grad in grads)

    def note_averaged(self, names: Collection[str]) -> None:
        """Notes the parameters to which a pass has given a mean gradient."""
        self._accumulated.difference_update(names)
        self._accumulated.update(self.unstepped.intersection(names))
        self.unstepped.update(names)
        self.last_names.update(names)

    def forget(self) -> None:
        """Notes that the residuals are again as they were before the unstepped passes."""
        self.unstepped.clear()
        self._discarded = set()
        self._ownerless = set()

    def begin_pass(self, *, was_finite: bool) -> set[str]:
        """Returns the parameters whose residuals must be dropped before this pass is averaged.

        Without ``was_finite`` the last pass has left the residuals alone, so only earlier ones count.
        """
        discarded = self._discarded
        self._discarded = set()
        if not was_finite:
            discarded &= self._accumulated
        self._ages = {name: age + 1 for name, age in self._ages.items() if age < HABIT_PASSES}
        self.habitual = (self.habitual | discarded) & self._ages.keys()
        self._ages.update(dict.fromkeys(discarded, 0))
        return discarded

    def state_dict(self, *, was_finite: bool) -> DiscardSnapshot | None:
        """Returns None if there is nothing to save. No checkpoint has gradients, so unstepped ones count."""
        owned = {name for optimizer in list(self._optimizers) for name in self.list_names(optimizer)}
        discarded = self._discarded | (self.unstepped & owned)
        if not was_finite:
            discarded &= self._accumulated
        if not discarded and not self._ages:
            return None
        return DiscardSnapshot(
            discarded=sorted(discarded), habitual=sorted(self.habitual), ages=dict(self._ages)
        )

    def load_state_dict(self, snapshot: DiscardSnapshot | None = None) -> None:
        if snapshot is None:
            snapshot = DiscardSnapshot(discarded=[], habitual=[], ages={})
        self.forget()
        self.last_names = set()
        self._discarded = set(snapshot["discarded"])
        self.habitual = set(snapshot["habitual"])
        self._ages = dict(snapshot["ages"])
