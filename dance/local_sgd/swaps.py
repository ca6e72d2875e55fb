"""`SwapWatcher`: tells weights that a program has put into its model from those that it has learned.

Programs swap in a moving average to evaluate it, and often write through ``.data``, which no version counter
shows. So the probes are copied after each step, and compared before an average outside of the schedule.
Swapped weights are far from the shared ones, and a codec would spoil them. The watcher then sets
`TrackedModel.is_replaced`, and `realign` averages them uncompressed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypedDict

import torch

from dance.distributed.groups.model_tensors import get_real_values
from dance.local_sgd.model import Tensors, TrackedModel
from dance.local_sgd.probes import read_stamp
from dance.local_sgd.shards import check_optimizer
from dance.step_hooks import observe_optimizers, stop_observing

_MAX_PROBED_TENSORS = 24
_PROBES_PER_TENSOR = 32
_SWAPPED_SHARE = 0.05  # of the probes; if fewer change, the program has only clipped some weights
_JUMP_STEPS = 5.0  # a change of this many times the latest step is not part of training


class SwapState(TypedDict):
    """The probes of the weights that a resumed run expects, if it was saved during a swap."""

    names: list[str]
    values: torch.Tensor


@dataclass(frozen=True)
class _Probes:
    """A few elements of each of the parameters ``names``, in one vector on their device."""

    names: list[str]
    values: torch.Tensor
    stamp: int = 0  # changes with the parameters' addresses and version counters

    def measure_change(self, new_probes: _Probes | None) -> float:
        """Returns the share of elements with other finite values in ``new_probes``; waits for the device."""
        if new_probes is None or new_probes.values.shape != self.values.shape:
            return 0.0
        values = new_probes.values.cpu()
        has_changed = (values != self.values.cpu()) & values.isfinite()
        return int(has_changed.sum()) / len(values)


class SwapWatcher:
    """Watches those weights of ``model`` that a torch optimizer steps."""

    def __init__(self, model: TrackedModel) -> None:
        self._model = model
        self._optimized_ids: set[int] = set()
        # The weights and `TrackedModel.loaded` after the latest step; no probes while the next is under way.
        self._learned_probes: _Probes | None = None
        self._loaded_weights: Tensors = {}
        # The weights at both ends of the last gap between two steps; they differ by the program's writes.
        self._between_steps: tuple[_Probes, _Probes | None] | None = None
        # After a swap: the weights from which training can go on with compressed messages.
        self._expected_probes: _Probes | None = None
        self._has_averaged_swap = False  # since the latest step
        observe_optimizers(self)  # `LocalSGD` is not told which ones train its model

    def close(self) -> None:
        """Stops following optimizers, until a step shows that training goes on."""
        stop_observing(self)

    def find_swap(self) -> bool:
        """Returns whether the weights were replaced since the latest step.

        If so, the next step or sync checks whether the program has put the learned weights back.
        """
        if self._learned_probes is None:
            return False
        share = self._measure_change_since(self._learned_probes)
        if self._between_steps is not None:  # what the program changes after every step is part of training
            after_step, before_next_step = self._between_steps
            share -= after_step.measure_change(before_next_step)
        is_swapped = share > _SWAPPED_SHARE
        if is_swapped and self._expected_probes is None:
            self._expected_probes = self._learned_probes
        return is_swapped

    def after_step(self) -> None:
        """Records the present weights as learned, and follows optimizers again after `close`."""
        observe_optimizers(self)
        self._record_learned()

    def _record_learned(self) -> None:
        if not self._optimized_ids:
            return
        names = [name for name, param in self._model.trained.items() if id(param) in self._optimized_ids]
        stride = (len(names) // _MAX_PROBED_TENSORS + 1) | 1  # odd, since weights and biases alternate
        self._learned_probes = self._probe(names[::stride])
        self._loaded_weights = dict(self._model.loaded)

    def before_sync(self) -> None:
        """Makes the coming average exact if the weights were swapped in, or back after such an average."""
        if self._has_averaged_swap:
            self._model.is_replaced = True
        elif self.find_swap():
            self._model.is_replaced = True
            self._has_averaged_swap = True
        else:
            self._check_restored()

    def after_sync(self) -> None:
        """Records the weights that all ranks now share."""
        if self._has_averaged_swap and self._learned_probes is not None:
            self._expected_probes = self._probe(self._learned_probes.names)
        else:
            self._record_learned()

    def notice_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Checks the weights from which training goes on, if ``optimizer`` steps some of this model."""
        param_ids: set[int] = set()
        for group in optimizer.param_groups:
            param_ids.update(map(id, group["params"]))
        if param_ids.isdisjoint(map(id, self._model.trained.values())):
            return
        self._optimized_ids |= param_ids
        check_optimizer(optimizer)
        if self._learned_probes is not None and self._expected_probes is None:
            present_probes = self._probe(self._learned_probes.names)
            if present_probes is not None and self._has_jumped(self._learned_probes, present_probes):
                self.find_swap()  # sets the probes that `_check_restored` expects
            self._between_steps = (self._learned_probes, present_probes)
        self._check_restored()
        self._learned_probes = None
        self._has_averaged_swap = False

    def _has_jumped(self, learned_probes: _Probes, present_probes: _Probes) -> bool:
        """Returns whether the program has moved the weights much farther than the latest step did.

        It waits for a GPU only after an unusual write that the parameters' stamps show.
        """
        if self._between_steps is None or self._model.loaded:  # the ranks compare loaded weights anyway
            return False
        after_earlier_step, before_step = self._between_steps
        if before_step is None:
            return False
        if not before_step.values.shape == learned_probes.values.shape == present_probes.values.shape:
            return False
        # A write between steps is unusual if there was none between the two steps before.
        has_unusual_write = (
            present_probes.stamp != learned_probes.stamp and before_step.stamp == after_earlier_step.stamp
        )
        if not present_probes.values.is_cpu and not has_unusual_write:
            return False
        step_length = torch.dist(learned_probes.values.cpu(), before_step.values.cpu())
        jump_length = torch.dist(present_probes.values.cpu(), learned_probes.values.cpu())
        return bool(jump_length > _JUMP_STEPS * step_length)

    def _check_restored(self) -> None:
        """Forgets a swap that the program has undone, and marks the model as replaced after any other."""
        model = self._model
        if (
            self._expected_probes is not None
            and self._measure_change_since(self._expected_probes) > _SWAPPED_SHARE
        ):
            model.is_replaced = True
        elif self._learned_probes is not None and model.loaded:
            names = self._learned_probes.names
            has_loaded = any(model.loaded.get(name) is not self._loaded_weights.get(name) for name in names)
            if has_loaded and self._measure_change_since(self._learned_probes) == 0.0:
                # load_state_dict has only put the learned weights back, so the ranks need not compare them.
                model.loaded = dict(self._loaded_weights)
        self._expected_probes = None

    def _measure_change_since(self, probes: _Probes) -> float:
        """Returns the share of ``probes`` that differ from the present weights."""
        return probes.measure_change(self._probe(probes.names))

    def _probe(self, names: list[str]) -> _Probes | None:
        """Copies a few elements of these parameters, without waiting for their device.

        Returns None if one is no longer trained, if all are empty, or if they are on several devices.
        """
        slices = []
        stamp = 0
        for name in names:
            if name not in self._model.trained:
                return None
            weight = get_real_values(self._model.trained[name])
            stamp += read_stamp(weight)
            while weight.numel() and not weight.is_contiguous():
                weight = weight[0]  # the first row must do, since flattening would copy all
            if weight.numel():
                stride = (weight.numel() // _PROBES_PER_TENSOR) | 1  # odd, to reach different columns
                slices.append(weight.view(-1)[::stride])
        if len({elements.device for elements in slices}) != 1:
            return None
        return _Probes(names, torch.cat(slices), stamp)

    def state_dict(self) -> SwapState | None:
        """Returns what a resumed run must know of a swap since the latest step; None if there was none."""
        has_swap = self.find_swap() or self._has_averaged_swap
        if not has_swap or self._expected_probes is None:
            return None
        return {
            "names": list(self._expected_probes.names),
            "values": self._expected_probes.values.float().cpu(),
        }

    def load_state_dict(self, state: SwapState | None) -> None:
        """Continues from a result of `state_dict`."""
        self._learned_probes = None
        self._has_averaged_swap = False
        self._expected_probes = None if state is None else _Probes(list(state["names"]), state["values"])
