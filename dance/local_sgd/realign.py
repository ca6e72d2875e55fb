"""Handles a refused message: finds out how the ranks differ, and makes them agree on one model again.

This is rare, so it blocks on the other ranks and sends descriptions as JSON.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from dance.base.snapshot import restored
from dance.codecs import DTYPES
from dance.distributed.group import group_and_state
from dance.distributed.model_tensors import check_layouts, differing, digest, is_frozen, values_of
from dance.distributed.pieces import Pieces
from dance.distributed.settings_check import GroupGather, by_value, gather_settings
from dance.local_sgd.model import Survey, Tensors, TrackedModel
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.vectors import copy
from dance.local_sgd.warning import warn

_REMEDIES = {
    "round": "resume all ranks from the same checkpoint",
    "start": "resume all ranks from the same checkpoint; if it was saved after an interrupted message, load "
    "only the model, before you make LocalSGD",
    "step at the resume": "resume all ranks from the same checkpoint",
    "steps into the round": "call what saves or evaluates at all ranks, after the same step",
}


@dataclass
class Alignment:
    """The model that all ranks have agreed on, by the parameters' current names.

    Attributes:
        trained: The parameters that have a start from now on.
        frozen: The others.
        former: The former names of those that keep their start; the others start from their weights.
        loaded: Weights that all ranks have loaded, which become the start.
        changed: Parameters that some rank has changed.
        bytes_sent: Bytes that this rank sent for the agreement.
    """

    trained: Tensors
    frozen: Tensors
    former: dict[str, str]
    loaded: Tensors
    changed: set[str]
    bytes_sent: int


def realign(shared: SharedModel, schedule: Schedule) -> None:
    """Makes the ranks agree on the current parameters and buffers, and gives ``shared`` their start."""
    model, before, update = shared.model, shared.tensors, shared.update()
    known = shared.fitting(shared.start.spans)
    position = schedule.position() | {"start": f"digest {digest(shared.start.values):014x}"}
    if not shared.options.atomic:  # a node that joins has loaded nothing
        position["step at the resume"] = None if shared.resumed is None else shared.resumed[1]
    found = _compare(model, {*shared.changed(update, known)}, position, shared.placement.group)
    shared.placement.bytes_sent += found.bytes_sent
    model.touched, shared.resumed = found.changed, None
    model.track(found.trained, found.frozen)
    model.agree_on_all()
    model.loaded = {}
    kept = {name: before[old] for name, old in found.former.items()}
    same = [*found.trained] == [*before] == [*found.former.values()]
    if not same or shared.start.values.device != model.device:
        shared.reallocate(model.weights() | kept, kept)
    if found.loaded:
        copy({name: shared.tensors[name] for name in found.loaded}, found.loaded)
        model.touched |= found.loaded.keys()
        shared.origin = shared.start.sample()
    feedback = shared.options.feedback
    owing = {name: old for name, old in found.former.items() if name not in found.loaded}
    if feedback is not None and owing != {name: name for name in before}:
        feedback.load_state_dict(_renamed_residuals(feedback.state_dict(), owing))


def _renamed_residuals(snapshot: Mapping[str, Any], former: Mapping[str, str]) -> dict[str, Any]:
    """Returns a snapshot of error feedback with only the keys of ``former``, which gives their old names."""
    state = restored(snapshot)
    for kind in ("residuals", "velocities", "steps"):
        state[kind] = {name: state[kind][old] for name, old in former.items() if old in state[kind]}
    return {**state, "owed": tuple(state["residuals"])}


def _compare(
    model: TrackedModel,
    changed: set[str],
    position: Mapping[str, Any],
    group: dist.ProcessGroup | None,
) -> Alignment:
    """Compares the models of all ranks, and averages the tensors without a common start uncompressed.

    Args:
        changed: The trained parameters that this rank has changed since they were sent.
        position: Values that must be equal at all ranks, by their keys in `_REMEDIES`.

    Raises:
        ValueError: At all ranks, if they differ in ``position``, or in the names or shapes of tensors.
    """
    survey = model.survey(buffers=True)
    present = {old: name for name, old in survey.former.items()}
    statistics = model.statistics()
    own = {
        **position,
        "layout": {name: f"{tuple(each.shape)}" for name, each in (survey.parameters | statistics).items()},
        "changed": sorted(present[name] for name in changed if name in present),
        "fresh": [*survey.fresh, *(present[name] for name in survey.moved)],
        "trained": [name for name in survey.parameters if _is_trained(name, survey, model)],
        "buffers": [*survey.buffers],
        "loaded": {present[name]: digest(each) for name, each in model.loaded.items() if name in present},
    }
    device = group_and_state(group)[1].device  # the CPU, unless the group has no gloo
    gather = GroupGather(group, device)
    given = gather_settings(own, gather) or [own]
    for name in position:
        if values := by_value(given, name, "rank"):
            raise ValueError(f"local_sgd: ranks differ in their {name}: {values}; {_REMEDIES[name]}")
    check_layouts("local_sgd", [each["layout"] for each in given])

    def union(kind: str) -> list[str]:
        return sorted({name for each in given for name in each[kind]})

    fresh = {name: values_of(survey.parameters[name]) for name in union("fresh")}
    tensors = [*fresh.values(), *(statistics[name] for name in union("buffers"))]
    unequal = differing([each for each in tensors if each.is_floating_point()], gather)
    sent = sum(_average(each, group, device) for each in unequal)
    # A frozen parameter that ranks change differently, such as a moving average, is averaged from now on.
    moving = {id(each) for each in unequal if str(each.dtype).removeprefix("torch.") in DTYPES}
    trains = {*union("trained"), *(name for name, each in fresh.items() if id(each) in moving)}
    trained = {name: each for name, each in survey.parameters.items() if name in trains}
    former = {name: old for name, old in survey.former.items() if name in trains and name not in fresh}
    former = {name: old for name, old in former.items() if old in model.trained}
    alike = _loaded_alike([each["loaded"] for each in given], position["round"])
    return Alignment(
        trained=trained,
        frozen={name: each for name, each in survey.parameters.items() if name not in trains},
        former=former,
        loaded={name: model.loaded[former[name]] for name in alike if name in former},
        changed=former.keys() & union("changed"),
        bytes_sent=gather.bytes_sent + sent,
    )


def _is_trained(name: str, survey: Survey, model: TrackedModel) -> bool:
    old = survey.former.get(name)
    if old is None:
        return not is_frozen(survey.parameters[name])
    return old in model.trained or name in survey.fresh


def _loaded_alike(digests: list[dict[str, int]], round_index: int) -> list[str]:
    """Returns the names whose loaded weights are equal at all ranks; others are averaged like updates."""
    loaded = sorted({name for each in digests for name in each})
    alike = [name for name in loaded if len({each.get(name) for each in digests}) == 1]
    if len(alike) < len(loaded) and not round_index:
        name = next(name for name in loaded if name not in alike)
        warn(
            f"the ranks have not loaded the same {name!r}, so it is averaged as if they had "
            "learned it; load the same weights at all ranks, or make LocalSGD after rank 0 has loaded them"
        )
    return alike


def _average(tensor: torch.Tensor, group: dist.ProcessGroup | None, device: torch.device) -> int:
    """Replaces each element by its mean over the ranks where it is finite; returns the bytes sent."""
    pieces, world, sent = Pieces([tensor]), dist.get_world_size(group), 0
    for span in pieces.spans():
        values = pieces.gather(span, torch.promote_types(tensor.dtype, torch.float32)).to(device)
        finite = values.isfinite()
        total = torch.where(finite, values, 0.0)
        lacking = (~finite).any().to(torch.int32).reshape(1)
        dist.all_reduce(total, group=group)
        dist.all_reduce(lacking, group=group)
        ranks = finite.to(torch.int32) if lacking.item() else torch.full_like(lacking, world)
        if lacking.item():
            dist.all_reduce(ranks, group=group)
        pieces.scatter(span, torch.where(ranks > 0, total / ranks, values).to(tensor.device))
        sent += total.nbytes + ranks.nbytes
    return 2 * (world - 1) * sent // world
