"""A journal has the rounds and optimizer steps of a run, so that another node can repeat them without data.

Between a round and a step, scripts multiply the gradients by a number: they unscale and clip them. The
journal recovers that number from a sample. If a script does more, the replay differs, and the node finds that
out when it joins. A `Mark` follows whole steps, so that a replay always ends in a state that the run has had.
"""

from __future__ import annotations

import copy
import logging
from typing import Any, TypedDict

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.distributed.optimizer_states import save_state
from dance.synchronous.averager import GradientAverager
from dance.synchronous.rounds import Outcome, RecordedRound
from dance.synchronous.state_transfer import count_nbytes
from dance.synchronous.training_state import Counters, TrainingState, list_params

_LOG = logging.getLogger("dance.synchronous")
_SAMPLED_NUMEL = 1024
_MAX_OBJECT_NBYTES = 1024  # of tensors; larger objects are compared when the node joins
_ULPS = (0, 1, -1, 2, -2)  # by which a factor may differ from its estimate


class RoundEntry(TypedDict):
    group: str
    number: int
    loss_scale: float | None
    outcome: Outcome


class StepEntry(TypedDict):
    optimizer: int
    settings: list[dict[str, Any]]  # of its parameter groups
    factors: dict[str, float]  # by group of gradients


class Mark(TypedDict):
    """What changes between two steps without a round or an optimizer."""

    counters: Counters
    settings: list[list[dict[str, Any]]]  # by optimizer
    objects: dict[str, object]


Entry = RoundEntry | StepEntry


class Part(TypedDict):
    """The whole steps that follow the state after ``first_rounds`` rounds."""

    first_rounds: int
    entries: list[Entry]
    mark: Mark


def make_mark(state: TrainingState) -> Mark:
    states = {name: save_state(target) for name, target in state.objects.items()}
    objects = {name: each for name, each in states.items() if count_nbytes(each) <= _MAX_OBJECT_NBYTES}
    settings = [_read_settings(optimizer) for optimizer in state.optimizers]
    return Mark(counters=state.read_counters(), settings=settings, objects=copy.deepcopy(objects))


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
    return StepEntry(optimizer=index, settings=_read_settings(optimizer), factors=factors)


def _read_settings(optimizer: Optimizer) -> list[dict[str, Any]]:
    return [
        {key: copy.deepcopy(value) for key, value in group.items() if key != "params"}
        for group in optimizer.param_groups
    ]


def _write_settings(optimizer: Optimizer, settings: list[dict[str, Any]]) -> None:
    for group, values in zip(optimizer.param_groups, settings, strict=True):
        group.update(values)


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


def replay(state: TrainingState, part: Part) -> None:
    """Applies a part of another node's journal, unless it continues another state.

    A replay fails at a node with other settings, or if the optimizer needs its script. No later part then
    applies. When the node joins, it learns which setting differs, or gets the tensors that do.
    """
    if part["first_rounds"] != state.rounds:
        return
    try:
        _replay_part(state, part)
    except Exception as error:  # the optimizer and the objects are the script's
        _LOG.warning("dance: this node cannot replay the steps that it has missed: %r", error)


def _replay_part(state: TrainingState, part: Part) -> None:
    for entry in part["entries"]:
        _replay_entry(state, entry)
    mark = part["mark"]
    state.load_objects(mark["objects"])
    for optimizer, settings in zip(state.optimizers, mark["settings"], strict=True):
        _write_settings(optimizer, settings)
    state.load_counters(mark["counters"])


def _replay_entry(state: TrainingState, entry: Entry) -> None:
    if "outcome" in entry:
        averager = state.averagers[entry["group"]]  # type: ignore[typeddict-item]
        round_ = RecordedRound(entry["number"], entry["outcome"])  # type: ignore[typeddict-item]
        averager.follow_loss_scale(entry["loss_scale"])  # type: ignore[typeddict-item]
        averager.average([None] * len(averager.params), 0.0, round_)
        state.look_ahead.note_pass(round_.bits)
        return
    optimizer = state.optimizers[entry["optimizer"]]
    _write_settings(optimizer, entry["settings"])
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
