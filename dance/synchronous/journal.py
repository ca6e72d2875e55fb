"""A journal has the rounds and optimizer steps of a run, so that another node can repeat them without data.

Between a round and a step, scripts multiply the gradients by a number: they unscale and clip them. The
journal recovers that number from a sample. If a script does more, the replay differs, and the node finds that
out when it joins.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, TypedDict

import torch
from torch import Tensor

from dance.synchronous.averager import GradientAverager
from dance.synchronous.rounds import Outcome, RecordedRound
from dance.synchronous.training_state import TrainingState, list_params

_SAMPLED_NUMEL = 1024
_ULPS = (0, 1, -1, 2, -2)  # by which a factor may differ from its estimate


class RoundEntry(TypedDict):
    group: str
    number: int
    outcome: Outcome


class StepEntry(TypedDict):
    optimizer: int
    settings: list[dict[str, Any]]  # of its parameter groups
    factors: dict[str, float]  # by group of gradients
    step: int


Entry = RoundEntry | StepEntry


def describe_step(state: TrainingState, index: int) -> StepEntry | None:
    """Returns the entry of the optimizer that is about to step; None if a `GradScaler` makes it skip."""
    optimizer = state.optimizers[index]
    if getattr(optimizer, "found_inf", False):
        return None
    grad_scale = getattr(optimizer, "grad_scale", None)  # a fused step unscales the gradients itself
    own_ids = set(map(id, list_params(optimizer)))
    factors = {}
    for group, averager in state.averagers.items():
        names = [name for name in averager.mean if id(averager.params[name]) in own_ids]
        if names:
            factor = _find_factor(averager, names)
            factors[group] = factor if grad_scale is None else factor / float(grad_scale)
    settings = [_read_settings(group) for group in optimizer.param_groups]
    return StepEntry(optimizer=index, settings=settings, factors=factors, step=state.step)


def _read_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: copy.deepcopy(value) for key, value in group.items() if key != "params"}


def _find_factor(averager: GradientAverager, names: list[str]) -> float:
    """Returns the number by which the script has multiplied the mean gradient."""
    mean = averager.mean
    means = []
    grads = []
    for name in sorted(names, key=lambda name: mean[name].numel())[-4:]:
        grad = averager.params[name].grad
        if grad is not None:
            stride = (grad.numel() // _SAMPLED_NUMEL) | 1
            means.append(mean[name].flatten()[::stride].to("cpu", grad.dtype))
            grads.append(grad.detach().flatten()[::stride].cpu())
    if not means:
        return 1.0
    before = torch.cat(means)
    after = torch.cat(grads)
    estimate = (after.double() @ before.double() / before.double().square().sum()).nan_to_num(1.0)
    for factor in _list_neighbours(estimate.to(before.dtype)) + _list_neighbours(estimate.float()):
        if torch.equal(before * factor, after):
            return factor
    return float(estimate)


def _list_neighbours(value: Tensor) -> list[float]:
    neighbours = []
    for ulps in _ULPS:
        neighbour = value
        for _ in range(abs(ulps)):
            neighbour = torch.nextafter(neighbour, torch.full_like(value, ulps * torch.inf))
        neighbours.append(float(neighbour))
    return neighbours


def replay(state: TrainingState, entry: Entry) -> None:
    """Applies an entry of another node's journal."""
    if "outcome" in entry:
        averager = state.averagers[entry["group"]]  # type: ignore[typeddict-item]
        round_ = RecordedRound(entry["number"], entry["outcome"])  # type: ignore[typeddict-item]
        averager.average([None] * len(averager.params), 0.0, round_)
        state.look_ahead.note_pass()
        return
    optimizer = state.optimizers[entry["optimizer"]]
    for group, settings in zip(optimizer.param_groups, entry["settings"], strict=True):
        group.update(settings)
    for name, factor in entry["factors"].items():
        averager = state.averagers[name]
        averager.write_gradients()
        grads = [param.grad for param in averager.params.values() if param.grad is not None]
        if factor != 1.0:
            torch._foreach_mul_(grads, factor)
    state.is_replaying = True
    try:
        optimizer.step()
    finally:
        state.is_replaying = False
    state.clear_gradients()
    state.step = entry["step"]
