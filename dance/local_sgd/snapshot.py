"""Snapshots of local SGD: saves and loads them, also for other numbers of ranks and from earlier versions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any

import torch

from dance.base.snapshot import check_place, rank_and_world, resharded, restored, with_whole
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs import feedback as error_feedback
from dance.distributed.model_tensors import digest, values_of
from dance.local_sgd.checks import Resumed
from dance.local_sgd.message import Message
from dance.local_sgd.model import Tensors, TrackedModel, plain
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.vectors import Vector, copy, whole

VERSION = 2  # snapshots of version 1 do not say so
_NUMBERS = ("steps", "failed", "refused", "bytes_sent", "raw_bytes", "at", "seconds", "wire_s", "work_s")


def save(rounds: Rounds) -> dict[str, Any]:
    """Returns the snapshot of this rank; waits for a pending message."""
    schedule, shared, resumed = rounds.schedule, rounds.shared, rounds.checks.resumed
    model, placement, feedback = shared.model, shared.placement, shared.options.feedback
    if resumed is None:
        weights = {"digests": _digests(model), "sample": model.sample()}
    else:  # no step was taken since a snapshot was loaded
        weights = {"digests": dict(resumed.saved), "sample": resumed.saved_sample.clone()}
    rank, world = rank_and_world(placement.snapshot_group())
    state = {
        "version": VERSION,
        "message": save_message(rounds.pending),  # first: it waits
        "round": schedule.round,
        "since": schedule.since,
        "steps": schedule.steps,
        "landed": shared.landed,
        "trained": sorted(model.touched),
        "frozen": [*model.frozen],
        "bytes_sent": placement.bytes_sent,
        "raw_bytes": placement.raw_bytes,
        "start": _clones(shared.tensors),
        "origin": shared.origin.clone(),
        "weights": weights,
        "whole_tensors": schedule.whole_tensors,
        "folded": shared.folded,
        "outer_optimizer": deepcopy(shared.outer_optimizer.state_dict()),
        "rank": rank,
        "world": world,
        "shard": placement.shard(),
        "feedback": None if feedback is None else restored(feedback.state_dict()),
    }
    return with_whole(state | rounds.progress())


def load(rounds: Rounds, state: Mapping[str, Any]) -> None:
    """Loads a snapshot. Raises ValueError, with nothing changed, if it does not fit."""
    schedule, shared = rounds.schedule, rounds.shared
    model, placement, feedback = shared.model, shared.placement, shared.options.feedback
    here = rank_and_world(placement.snapshot_group())
    model.survey(buffers=False)  # finds tensors that were loaded with assign=True
    state, trained = _for_model(state, model, here)
    if placement.sharded and state.get("shard") not in (None, placement.shard()):
        raise ValueError(
            f"local_sgd: the state is of shard {state['shard']}, this rank holds {placement.shard()}; load "
            "each rank's own. After sync() the model alone can be loaded with another sharding"
        )
    if feedback is None and state["feedback"] is not None:
        raise ValueError(
            "local_sgd: the state holds residuals; pass feedback=True and low_memory=False, or drop "
            "state['feedback']"
        )
    if rounds.pending is not None:
        rounds.pending.wait()  # its residuals must not change any more
    if feedback is not None and state["feedback"] is not None:
        check_place((state["rank"], state["world"]), here, "local_sgd", "dance.local_sgd.reshard")
        feedback.load_state_dict(state["feedback"])
    with model.inference_mode():
        if trained.keys() != model.trained.keys():  # layers were unfrozen, before or after it was saved
            model.retrack(trained)
            shared.reallocate(state["start"], {})
        copy(shared.tensors, state["start"])
        shared.outer_optimizer.load_state_dict(state["outer_optimizer"])
        rounds.pending = load_message(state.get("message"), shared)
    rounds.resume(state)
    schedule.steps = int(state.get("steps", schedule.round * schedule.every + schedule.since))
    schedule.whole_tensors = state.get("whole_tensors", True)
    shared.landed, shared.folded = int(state.get("landed", schedule.round)), state.get("folded", False)
    shared.origin = state["origin"].cpu() if "origin" in state else shared.start.sample()
    shared.resumed = digest(shared.start.values), schedule.since
    model.touched, model.loaded = set(state.get("trained", ())), {}
    placement.bytes_sent = int(state["bytes_sent"]) + placement.copied_nbytes
    placement.raw_bytes, placement.copied_nbytes = int(state["raw_bytes"]), 0
    saved = state.get("weights") or {"digests": {}, "sample": shared.origin}
    rounds.checks.stepped = False
    rounds.checks.resumed = Resumed(saved["digests"], saved["sample"].cpu(), _digests(model), model.sample())


def save_message(message: Message | None) -> dict[str, Any] | None:
    """Waits for a pending message and returns it, with the means that are not applied yet."""
    if message is None:
        return None
    message.wait()
    update = message.update
    assert update is not None
    sent = {
        **{name: getattr(message, name) for name in _NUMBERS},
        "spans": {name: list(span) for name, span in message.spans.items()},
        "infinite": update.infinite,
        "rows": None if message.rows is None else message.rows.clone(),
        "before": _clones(update.before),
        "buffers": _clones(message.buffers),
    }
    return {"sent": sent, "means": _clones(update.means), "buffers": _clones(message.buffer_means)}


def load_message(state: Mapping[str, Any] | None, shared: SharedModel) -> Message | None:
    """Returns the pending message of ``shared`` from the result of `save_message`."""
    if state is None:
        return None
    feedback = shared.options.feedback
    if "spans" not in state["sent"]:
        state = _upgraded_message(state, shared.rule, feedback)
    sent, update, device = state["sent"], shared.update(), shared.start.values.device
    spans = {name: (start, stop) for name, (start, stop) in sent["spans"].items()}
    update.before = Vector.of(spans, sent["before"], device)
    update.means = Vector.of(spans, state["means"], device) if state["means"] else None
    update.infinite = sent["infinite"]
    buffers = {name: each.to(device, copy=True) for name, each in sent["buffers"].items()}
    means = Vector.of(whole(buffers), state["buffers"], device) if buffers else None
    if feedback is not None:
        feedback.begin_step()
    numbers = {name: sent[name] for name in _NUMBERS}
    return Message(spans, update, buffers=buffers, buffer_means=means, rows=sent["rows"], **numbers)


def _clones(tensors: Vector | Tensors | None) -> Tensors:
    named = tensors.by_name() if isinstance(tensors, Vector) else tensors or {}
    return {name: each.clone() for name, each in named.items()}


def _digests(model: TrackedModel) -> dict[str, int]:
    return {name: digest(each) for name, each in model.weights().items()}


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


def _for_model(state: Any, model: TrackedModel, place: tuple[int, int]) -> tuple[dict[str, Any], Tensors]:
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


def _upgraded_message(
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
