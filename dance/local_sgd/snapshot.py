"""Snapshots of local SGD for another number of ranks, for other wrappers, and from earlier versions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from dance.base.snapshot import resharded, restored
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs import feedback as error_feedback
from dance.distributed.model_tensors import values_of
from dance.local_sgd.model import Tensors, TrackedModel, plain

VERSION = 2  # snapshots of version 1 do not say so


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Returns the `LocalSGD` snapshot for ``rank`` of ``world`` from those of all former ranks, in order.

    The mean of the residuals over all ranks is preserved. With a pending message (``delay``) rank r needs the
    model of former rank r % len(states); call `LocalSGD.sync` before saving to have one model for all. Raises
    ValueError unless ``states`` holds the snapshot of every former rank.
    """

    def divided(residuals: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
        # Resharding preserves their sum, so rescale them to preserve their mean over the new world size.
        merged = restored(error_feedback.reshard(residuals, rank, world))
        for name in ("residuals", "velocities"):
            merged[name] = {key: each * (world / len(residuals)) for key, each in merged[name].items()}
        return merged

    state = resharded(states, rank, world, "feedback", divided)
    if len(states) != world:  # like the model, these entries belong to one former rank
        former = restored(states[rank % len(states)])
        own = ("message", "weights", "shard", "start", "origin", "outer_optimizer")
        state |= {name: former[name] for name in own if name in former}
    return state


def for_model(state: Any, model: TrackedModel, place: tuple[int, int]) -> tuple[dict[str, Any], Tensors]:
    """Returns the snapshot of this rank with the names of ``model``, and the parameters that it averages.

    Raises:
        ValueError: If ``state`` is not a snapshot, or is one of other parameters.
    """
    if isinstance(state, Mapping):
        state = restored(reshard(state["ranks"], *place) if "ranks" in state else state)
    if not isinstance(state, dict) or not {"start", "rank", "world", "feedback"} <= state.keys():
        raise ValueError("local_sgd: expected what state_dict or reshard gave")
    if state.get("version", 1) > VERSION:
        raise ValueError(f"local_sgd: the state is of version {state['version']}; upgrade dance to load it")
    known = model.trained | model.frozen
    here = {plain(name): name for name in known}
    names = {old: old if old in known else here.get(plain(old), "") for old in state["start"]}
    wrong = [old for old, each in state["start"].items() if not _fits(known.get(names[old]), each)]
    frozen = {plain(name) for name in state.get("frozen", ())}
    wrong += [name for name in model.trained.keys() - names.values() if plain(name) not in frozen]
    if wrong:
        raise ValueError(
            f"local_sgd: the state is of other parameters, such as {wrong[0]!r}; make LocalSGD with the "
            "names and shapes that it was saved with"
        )
    if any(old != name for old, name in names.items()):
        state = _renamed(state, names)
    return state, {name: known[name] for name in sorted(names.values())}


def _fits(parameter: torch.Tensor | None, start: torch.Tensor) -> bool:
    return parameter is not None and values_of(parameter).shape == start.shape


def _renamed(value: Any, names: Mapping[str, str]) -> Any:
    """Returns a part of a snapshot with the new ``names`` in its keys and lists."""
    if isinstance(value, dict):
        return {names.get(key, key): _renamed(each, names) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_renamed(each, names) for each in value)
    return names.get(value, value) if isinstance(value, str) else value


def renamed_residuals(snapshot: Mapping[str, Any], former: Mapping[str, str]) -> dict[str, Any]:
    """Returns a snapshot of error feedback with only the keys of ``former``, which gives their old names."""
    state = restored(snapshot)
    for kind in ("residuals", "velocities", "steps"):
        state[kind] = {name: state[kind][old] for name, old in former.items() if old in state[kind]}
    return {**state, "owed": tuple(state["residuals"])}


def upgraded_message(
    state: Mapping[str, Any],
    rule: Callable[[Codec], tuple[float, float]],
    feedback: error_feedback.ErrorFeedback | None,
) -> dict[str, Any]:
    """Returns a message of version 1 in the present form, and updates the residuals in ``feedback``.

    Version 1 applied rate and decay (``rule``) when a message arrived, and counted encodes on sending.
    """
    sent, means = state["sent"], dict(state["means"])
    for names, text in () if sent["failed"] else sent["codecs"]:
        rate, decay = rule(to_codec(text))
        for name in names:
            means[name] = means[name] * rate
            if feedback is not None and feedback.residual(name) is not None:
                feedback.residual(name).mul_(decay)
    if feedback is not None:
        feedback.count_all(sent["names"], -1)
    spans = {name: [0, means[name].numel()] for name in sent["names"]}
    buffers = {plain(name): each for name, each in sent["buffers"].items()}
    more = {
        "spans": spans,
        "buffers": buffers,
        "rows": None,
        "infinite": False,
        "refused": False,
        "work_s": 0.0,
    }
    return {
        "sent": sent | more,
        "means": means,
        "buffers": {plain(k): v for k, v in state["buffers"].items()},
    }
