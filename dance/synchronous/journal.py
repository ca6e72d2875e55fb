"""A journal has the rounds and optimizer steps of a run, so that another node can repeat them without data.

Between a round and a step, scripts multiply the gradients by a number: they unscale and clip them. The
journal recovers that number from a sample. If a script does more, the replay differs, and the node finds that
out when it joins. A `Mark` follows whole steps, so that a replay always ends in a state that the run has had.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from typing import Any, TypedDict, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from dance.lowrank.masks import take_sample
from dance.state.optimizer_states import save_state
from dance.synchronous.rounds import Outcome, RecordedRound
from dance.synchronous.state_transfer import count_nbytes
from dance.synchronous.training_state import Counters, TrainingState, list_device_paths, list_params

_LOG = logging.getLogger("dance.synchronous")
_MAX_OBJECT_NBYTES = 1024  # of tensors; larger objects are compared when the node joins
_ULPS = (0, 1, -1, 2, -2)  # by which a factor may differ from its estimate


class RoundEntry(TypedDict):
    group: str
    number: int
    loss_scale: float | None
    outcome: Outcome


class LateEntry(TypedDict):
    """Follows a round that has left a late message; ``outcome`` is None if that was dropped."""

    late_group: str
    outcome: Outcome | None


class StepEntry(TypedDict):
    optimizer: int
    settings: list[dict[str, Any]]  # of its parameter groups
    factors: dict[str, float]  # by group of gradients


class Mark(TypedDict):
    """What changes between two steps without a round or an optimizer."""

    counters: Counters
    settings: list[list[dict[str, Any]]]  # by optimizer
    objects: dict[str, object]
    device_paths: list[str]


Entry = RoundEntry | LateEntry | StepEntry


class Part(TypedDict):
    """The whole steps that follow the state after ``first_rounds`` rounds."""

    first_rounds: int
    entries: list[Entry]
    mark: Mark


def make_mark(state: TrainingState) -> Mark:
    states = {name: save_state(target) for name, target in state.objects.items()}
    objects = {name: saved for name, saved in states.items() if count_nbytes(saved) <= _MAX_OBJECT_NBYTES}
    settings = [_read_settings(optimizer) for optimizer in state.optimizers]
    return Mark(
        counters=state.read_counters(),
        settings=settings,
        objects=copy.deepcopy(objects),
        device_paths=list_device_paths(objects),
    )


def sample_gradients(params: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns copies of some elements of each gradient, on its device."""
    return {name: take_sample(param.grad).clone() for name, param in params.items() if param.grad is not None}


def describe_step(state: TrainingState, index: int, samples: Mapping[str, Tensor]) -> StepEntry | None:
    """Returns the entry of the optimizer that is about to step; None if a `GradScaler` makes it skip.

    ``samples`` are those of the gradients as the rounds have left them.
    """
    optimizer = state.optimizers[index]
    if getattr(optimizer, "found_inf", False):
        return None
    grad_scale = getattr(optimizer, "grad_scale", None)  # a fused step unscales the gradients itself
    own_ids = set(map(id, list_params(optimizer)))
    factors = {}
    for group, mean in state.means.items():
        params = {name: param for name, param in mean.averaged_params.items() if id(param) in own_ids}
        if params:
            factor = _find_factor(params, samples)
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


def _find_factor(params: Mapping[str, Tensor], means: Mapping[str, Tensor]) -> float:
    """Returns the number by which the script has multiplied the mean gradient."""
    names = sorted((name for name in params if name in means), key=lambda name: params[name].numel())
    grads = sample_gradients({name: params[name] for name in names[-4:]})
    if not grads:
        return 1.0
    before = torch.cat([means[name].cpu() for name in grads])
    after = torch.cat([grad.cpu() for grad in grads.values()])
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
    state.load_objects(mark["objects"], mark["device_paths"])
    for optimizer, settings in zip(state.optimizers, mark["settings"], strict=True):
        _write_settings(optimizer, settings)
    state.load_counters(mark["counters"])


def _replay_entry(state: TrainingState, entry: Entry) -> None:
    if "group" in entry:
        _replay_round(state, cast(RoundEntry, entry))
    elif "late_group" in entry:
        _replay_late(state, cast(LateEntry, entry))
    else:
        _replay_step(state, entry)


def _replay_round(state: TrainingState, entry: RoundEntry) -> None:
    mean = state.means[entry["group"]]
    round_ = RecordedRound(entry["number"], entry["outcome"])
    for param in mean.params.values():
        param.grad = None
    mean.follow_loss_scale(entry["loss_scale"])
    mean.average([None] * len(mean.params), 0.0, round_)
    state.look_ahead.note_pass(round_.bits)


def _replay_late(state: TrainingState, entry: LateEntry) -> None:
    late = state.means[entry["late_group"]].take_late()
    if late is not None and entry["outcome"] is not None:
        round_ = RecordedRound(state.rounds, entry["outcome"])
        round_.send(late.request)
        late.accept(round_)


def _replay_step(state: TrainingState, entry: StepEntry) -> None:
    optimizer = state.optimizers[entry["optimizer"]]
    _write_settings(optimizer, entry["settings"])
    own_params = set(list_params(optimizer))
    for name, factor in entry["factors"].items():
        params = own_params.intersection(state.means[name].params.values())
        grads = [param.grad for param in params if param.grad is not None]
        if grads and factor != 1.0:
            torch._foreach_mul_(grads, factor)
    state.replay_step(optimizer)
    for param in own_params:
        param.grad = None
