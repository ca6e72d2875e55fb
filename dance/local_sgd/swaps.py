"""`SwapWatcher`: tells weights that a program has put into its model from those that it has learned.

Programs swap in a moving average to evaluate it, and often write through ``.data``, which no version counter
shows. So a few elements, the *probes*, are copied after each step, and compared before an average outside of
the schedule. Swapped weights are far from the shared ones, and a codec would spoil them. The watcher then
sets `TrackedModel.is_replaced`, and `realign` averages them uncompressed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakSet

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.distributed.model_tensors import real_values_of
from dance.local_sgd.model import Tensors, TrackedModel
from dance.local_sgd.overheads import warn_if_sharded
from dance.local_sgd.warning import warn

_MAX_PROBED_TENSORS = 24
_PROBES_PER_TENSOR = 32
_SWAPPED_SHARE = 0.05  # of the probes; if fewer change, the program has only clipped some weights
_JUMP_STEPS = 5.0  # a change of this many times the latest step is not part of training
_WATCHERS: WeakSet[SwapWatcher] = WeakSet()


@dataclass(frozen=True)
class _Probes:
    """A few elements of each of the parameters ``names``, in one vector on their device."""

    names: list[str]
    values: torch.Tensor
    stamp: int = 0  # changes with the parameters' addresses and version counters

    def share_changed(self, later: _Probes | None) -> float:
        """Returns the share of elements that have other finite values in ``later``; waits for the device."""
        if later is None or later.values.shape != self.values.shape:
            return 0.0
        values = later.values.cpu()
        has_changed = (values != self.values.cpu()) & values.isfinite()
        return int(has_changed.sum()) / len(values)


class SwapWatcher:
    """Watches those weights of ``model`` that a torch optimizer steps."""

    def __init__(self, model: TrackedModel) -> None:
        self._model = model
        self._optimized_ids: set[int] = set()
        self._optimizers: WeakSet[torch.optim.Optimizer] = WeakSet()
        # The weights and `TrackedModel.loaded` after the latest step; no probes while the next is under way.
        self._learned: _Probes | None = None
        self._loaded: Tensors = {}
        # The weights after the step before that, and as the optimizer then found them.
        self._between_steps: tuple[_Probes, _Probes | None] | None = None
        # After a swap: the weights from which training can go on with compressed messages.
        self._expected: _Probes | None = None
        self._has_averaged_swap = False  # since the latest step
        self._num_averaged_swaps = 0
        _register_optimizer_hook()
        _WATCHERS.add(self)

    def find_swap(self) -> bool:
        """Returns whether the weights were replaced since the latest step; if so, the next looks again."""
        if self._learned is None:
            return False
        share = self._share_changed_since(self._learned)
        if self._between_steps is not None:  # what the program changes after every step is part of training
            after_step, before_next_step = self._between_steps
            share -= after_step.share_changed(before_next_step)
        is_swapped = share > _SWAPPED_SHARE
        if is_swapped and self._expected is None:
            self._expected = self._learned
        return is_swapped

    def after_step(self) -> None:
        """Records the present weights as learned."""
        if not self._optimized_ids:
            return
        names = [name for name, param in self._model.trained.items() if id(param) in self._optimized_ids]
        stride = (len(names) // _MAX_PROBED_TENSORS + 1) | 1  # odd, since weights and biases alternate
        self._learned = self._probe(names[::stride])
        self._loaded = dict(self._model.loaded)

    def before_sync(self) -> None:
        """Makes the coming average exact if the weights were swapped in, or back after such an average."""
        if self._has_averaged_swap:
            self._model.is_replaced = True
        elif self.find_swap():
            self._model.is_replaced = True
            self._has_averaged_swap = True
            self._count_averaged_swap()
        else:
            self._check_restored()

    def after_sync(self) -> None:
        """Records the weights that all ranks now share."""
        if self._has_averaged_swap and self._learned is not None:
            self._expected = self._probe(self._learned.names)
        else:
            self.after_step()

    def before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Checks the weights from which training goes on, if ``optimizer`` steps some of this model."""
        param_ids = {id(param) for group in optimizer.param_groups for param in group["params"]}
        if param_ids.isdisjoint(map(id, self._model.trained.values())):
            return
        self._optimized_ids |= param_ids
        if optimizer not in self._optimizers:
            self._optimizers.add(optimizer)
            warn_if_sharded(optimizer)
        if self._learned is not None and self._expected is None:
            present = self._probe(self._learned.names)
            if present is not None and self._has_jumped(self._learned, present):
                self.find_swap()
            self._between_steps = (self._learned, present)
        self._check_restored()
        self._learned = None
        self._has_averaged_swap = False

    def _has_jumped(self, learned: _Probes, present: _Probes) -> bool:
        """Returns whether the program has moved the weights much farther than the latest step did.

        It waits for a GPU only after an unusual write that the parameters' stamps show.
        """
        if self._between_steps is None or self._model.loaded:  # the ranks compare loaded weights anyway
            return False
        after_earlier_step, before_step = self._between_steps
        if (
            before_step is None
            or not before_step.values.shape == learned.values.shape == present.values.shape
        ):
            return False
        has_unusual_write = present.stamp != learned.stamp and before_step.stamp == after_earlier_step.stamp
        if not present.values.is_cpu and not has_unusual_write:
            return False
        step_length = torch.dist(learned.values.cpu(), before_step.values.cpu())
        return bool(torch.dist(present.values.cpu(), learned.values.cpu()) > _JUMP_STEPS * step_length)

    def _check_restored(self) -> None:
        """Forgets a swap that the program has undone, and marks the model as replaced after any other."""
        model = self._model
        if self._expected is not None and self._share_changed_since(self._expected) > _SWAPPED_SHARE:
            model.is_replaced = True
        elif self._learned is not None and model.loaded:
            names = self._learned.names
            has_loaded = any(model.loaded.get(name) is not self._loaded.get(name) for name in names)
            if has_loaded and self._share_changed_since(self._learned) == 0.0:
                model.loaded = dict(self._loaded)
        self._expected = None

    def _count_averaged_swap(self) -> None:
        self._num_averaged_swaps += 1
        if self._num_averaged_swaps == 3:
            warn(
                "for the third time the ranks average weights that the program has swapped in, such as a "
                "moving average or those of optimizer.eval(). Each time costs up to 8 bytes per parameter; "
                "call sync() or wait_for_everyone() before the swap instead, or evaluate less often"
            )

    def _share_changed_since(self, probes: _Probes) -> float:
        return probes.share_changed(self._probe(probes.names))

    def _probe(self, names: list[str]) -> _Probes | None:
        """Copies a few elements of these parameters, without waiting for their device."""
        slices = []
        stamp = 0
        for name in names:
            if name not in self._model.trained:
                return None
            weight = real_values_of(self._model.trained[name])
            stamp += weight.data_ptr() + (0 if weight.is_inference() else weight._version)
            while weight.numel() and not weight.is_contiguous():
                weight = weight[0]
            if weight.numel():
                stride = (weight.numel() // _PROBES_PER_TENSOR) | 1
                slices.append(weight.view(-1)[::stride])
        if len({elements.device for elements in slices}) != 1:
            return None
        return _Probes(names, torch.cat(slices), stamp)

    def state_dict(self) -> dict[str, Any] | None:
        """Returns what a resumed run must know of a swap since the latest step; None if there was none."""
        if not (self.find_swap() or self._has_averaged_swap) or self._expected is None:
            return None
        return {"names": list(self._expected.names), "values": self._expected.values.float().cpu()}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continues from a result of `state_dict`."""
        self._learned = None
        self._has_averaged_swap = False
        self._expected = None if state is None else _Probes(list(state["names"]), state["values"])


def _notify_watchers(optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
    for watcher in list(_WATCHERS):
        watcher.before_optimizer_step(optimizer)


@cache
def _register_optimizer_hook() -> None:
    """Follows all optimizers of this process, since `LocalSGD` is not told which ones train its model."""
    # Unlike torch.compiler.disable, this does not import the compiler.
    register_optimizer_step_pre_hook(torch._disable_dynamo(_notify_watchers))  # type: ignore[attr-defined]
