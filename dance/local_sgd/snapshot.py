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
from dance.distributed.device_packets import coding_device
from dance.distributed.model_tensors import digest, real_values_of
from dance.local_sgd.checks import Resumed
from dance.local_sgd.message import Message
from dance.local_sgd.model import Tensors, TrackedModel, plain
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.vectors import Vector, copy, whole

VERSION = 2  # snapshots of version 1 do not say so
_NUMBERS = ("steps", "failed", "refused", "bytes_sent", "raw_bytes", "at", "seconds", "wire_s", "work_s")


def save(rounds: Rounds, *, with_message: bool = True) -> dict[str, Any]:
    """Returns the snapshot of this rank. It waits for a pending message, or leaves that out.

    After a message was left out or broken off, the ranks may disagree about the shared weights. The resumed
    run therefore begins with an uncompressed average.
    """
    schedule = rounds.schedule
    shared = rounds.shared
    model = shared.model
    placement = shared.placement
    feedback = shared.options.feedback
    message = save_message(rounds.pending) if with_message else None  # first: it changes start and residuals
    rank, world = rank_and_world(placement.snapshot_group())
    state = {
        "version": VERSION,
        "message": message,
        "round": schedule.round,
        "since": schedule.since,
        "steps": schedule.steps,
        "landed": shared.landed,
        "trained": sorted(model.touched),
        "frozen": list(model.frozen),
        "bytes_sent": placement.bytes_sent,
        "raw_bytes": placement.raw_bytes,
        "start": _clone_all(shared.tensors),
        "origin": shared.origin.clone(),
        "weights": _describe_weights(rounds),
        "whole_tensors": schedule.whole_tensors,
        "folded": shared.folded,
        "outer_optimizer": deepcopy(shared.outer_optimizer.state_dict()),
        "rank": rank,
        "world": world,
        "shard": placement.shard(),
        "feedback": None if feedback is None else restored(feedback.state_dict()),
    }
    if model.is_replaced or not with_message:
        state["replaced"] = True
    return with_whole(state | rounds.progress())


def _describe_weights(rounds: Rounds) -> dict[str, Any]:
    """Returns what a resumed run needs to tell whether its model holds this rank's weights."""
    model = rounds.shared.model
    resumed = rounds.checks.resumed
    if resumed is not None:  # no step was taken since a snapshot was loaded
        return {"digests": dict(resumed.saved), "sample": resumed.saved_sample.clone()}
    swap = rounds.swaps.state_dict()
    if swap is not None:  # the program may resume with the swapped weights or with the trained ones
        return {"digests": {}, "sample": model.sample(), "swap": swap}
    return {"digests": _digest_weights(model), "sample": model.sample()}


def load(rounds: Rounds, state: Mapping[str, Any]) -> None:
    """Loads a snapshot. Raises ValueError, with nothing changed, if it does not fit."""
    shared = rounds.shared
    model = shared.model
    feedback = shared.options.feedback
    rank, world = rank_and_world(shared.placement.snapshot_group())
    model.survey(buffers=False)  # finds tensors that were loaded with assign=True
    state, trained = _match_parameters(_select_rank(state, rank, world), model)
    _check_options(state, shared)
    if rounds.pending is not None:
        rounds.pending.wait()  # its residuals must not change any more
    if feedback is not None and state["feedback"] is not None:
        check_place((state["rank"], state["world"]), (rank, world), "local_sgd", "dance.local_sgd.reshard")
        feedback.load_state_dict(_move_to_coding_device(state["feedback"]))
    with model.inference_mode():
        if trained.keys() != model.trained.keys():  # layers were unfrozen, before or after it was saved
            model.retrack(trained)
            shared.reallocate(state["start"], {})
        copy(shared.tensors, state["start"])
        shared.outer_optimizer.load_state_dict(state["outer_optimizer"])
        rounds.pending = load_message(state.get("message"), shared)
    _load_counters(rounds, state)

    model.touched = set(state.get("trained", ()))
    model.loaded = {}
    model.is_replaced = state.get("replaced", False)
    weights = state.get("weights") or {"digests": {}, "sample": shared.origin}
    rounds.swaps.load_state_dict(weights.get("swap"))
    rounds.checks.stepped = False
    rounds.checks.resumed = Resumed(
        weights["digests"], weights["sample"].cpu(), _digest_weights(model), model.sample()
    )


def _move_to_coding_device(feedback_state: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a snapshot of error feedback without tensors on a GPU for which this build has no kernels."""
    moved = dict(restored(feedback_state))
    for kind in moved.keys() & {"residuals", "velocities"}:
        moved[kind] = dict(moved[kind])
        for name, tensor in moved[kind].items():
            if isinstance(tensor, torch.Tensor) and tensor.is_cuda:
                moved[kind][name] = tensor.to(coding_device(tensor.device))
    return moved


def _check_options(state: Mapping[str, Any], shared: SharedModel) -> None:
    """Raises ValueError for a snapshot of another shard, or one with residuals that would be lost."""
    placement = shared.placement
    if placement.sharded and state.get("shard") not in (None, placement.shard()):
        raise ValueError(
            f"local_sgd: the state is of shard {state['shard']}, this rank holds {placement.shard()}; load "
            "each rank's own. After sync() the model alone can be loaded with another sharding"
        )
    if shared.options.feedback is None and state["feedback"] is not None:
        raise ValueError(
            "local_sgd: the state holds residuals; pass feedback=True and low_memory=False, or drop "
            "state['feedback']"
        )


def _load_counters(rounds: Rounds, state: Mapping[str, Any]) -> None:
    """Loads how far the run has come. The defaults are for snapshots of earlier versions."""
    rounds.resume(state)
    schedule = rounds.schedule
    schedule.steps = int(state.get("steps", schedule.round * schedule.every + schedule.since))
    schedule.whole_tensors = state.get("whole_tensors", True)

    shared = rounds.shared
    shared.landed = int(state.get("landed", schedule.round))
    shared.folded = state.get("folded", False)
    shared.origin = state["origin"].cpu() if "origin" in state else shared.start.sample()
    shared.resumed = (digest(shared.start.values), schedule.since)

    placement = shared.placement
    placement.bytes_sent = int(state["bytes_sent"]) + placement.copied_nbytes
    placement.raw_bytes = int(state["raw_bytes"])
    placement.copied_nbytes = 0


def save_message(message: Message | None) -> dict[str, Any] | None:
    """Waits for a pending message and returns it, with the means that are not applied yet."""
    if message is None:
        return None
    message.wait()
    update = message.update
    assert update is not None
    sent = {name: getattr(message, name) for name in _NUMBERS}
    sent["spans"] = {name: list(span) for name, span in message.spans.items()}
    sent["infinite"] = update.infinite
    sent["rows"] = None if message.rows is None else message.rows.clone()
    sent["before"] = _clone_all(update.before)
    sent["buffers"] = _clone_all(message.buffers)
    return {"sent": sent, "means": _clone_all(update.means), "buffers": _clone_all(message.buffer_means)}


def load_message(state: Mapping[str, Any] | None, shared: SharedModel) -> Message | None:
    """Returns the pending message of ``shared`` from the result of `save_message`."""
    if state is None:
        return None
    feedback = shared.options.feedback
    if "spans" not in state["sent"]:
        state = _upgrade_message(state, shared.rule, feedback)
    sent = state["sent"]
    device = shared.start.values.device
    spans = {name: (start, stop) for name, (start, stop) in sent["spans"].items()}
    update = shared.make_update()
    update.before = Vector.of(spans, sent["before"], device)
    update.means = Vector.of(spans, state["means"], device) if state["means"] else None
    update.infinite = sent["infinite"]
    buffers = {name: buffer.to(device, copy=True) for name, buffer in sent["buffers"].items()}
    buffer_means = Vector.of(whole(buffers), state["buffers"], device) if buffers else None
    if feedback is not None:
        feedback.begin_step()
    numbers = {name: sent[name] for name in _NUMBERS}
    return Message(spans, update, buffers=buffers, buffer_means=buffer_means, rows=sent["rows"], **numbers)


def _clone_all(tensors: Vector | Tensors | None) -> Tensors:
    if tensors is None:
        return {}
    if isinstance(tensors, Vector):
        tensors = tensors.by_name()
    return {name: tensor.clone() for name, tensor in tensors.items()}


def _digest_weights(model: TrackedModel) -> dict[str, int]:
    return {name: digest(weight) for name, weight in model.weights().items()}


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Returns the `LocalSGD` snapshot for ``rank`` of ``world`` from those of all former ranks, in order.

    The mean of the residuals over all ranks is preserved. With a pending message (``delay``) rank r needs the
    model of former rank r % len(states); call `LocalSGD.sync` before saving to have one model for all. Raises
    ValueError unless ``states`` holds the snapshot of every former rank.
    """
    state = resharded(states, rank, world, "feedback", _reshard_feedback)
    if len(states) != world:  # like the model, these entries belong to one former rank
        former_state = restored(states[rank % len(states)])
        for key in ("message", "weights", "replaced", "shard", "start", "origin", "outer_optimizer"):
            if key in former_state:
                state[key] = former_state[key]
    return state


def _reshard_feedback(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Divides residuals among ``world`` ranks so that their mean stays the same, instead of their sum."""
    state = restored(error_feedback.reshard(states, rank, world))
    factor = world / len(states)
    for kind in ("residuals", "velocities"):
        state[kind] = {name: tensor * factor for name, tensor in state[kind].items()}
    return state


def _select_rank(state: object, rank: int, world: int) -> dict[str, Any]:
    """Returns the snapshot of ``rank``, from its own or those of all ranks. Raises ValueError for others."""
    if isinstance(state, Mapping):
        state = restored(reshard(state["ranks"], rank, world) if "ranks" in state else state)
    if not isinstance(state, dict) or not {"start", "rank", "world", "feedback"} <= state.keys():
        raise ValueError("local_sgd: expected what state_dict or reshard gave")
    if state.get("version", 1) > VERSION:
        raise ValueError(f"local_sgd: the state is of version {state['version']}; upgrade dance to load it")
    return state


def _match_parameters(state: dict[str, Any], model: TrackedModel) -> tuple[dict[str, Any], Tensors]:
    """Returns the snapshot with the names of ``model``, and the parameters that it averages.

    Names may differ by what wrappers such as torch.compile add, which `plain` removes.

    Raises:
        ValueError: If the snapshot is one of other parameters.
    """
    params = model.trained | model.frozen
    names_by_plain_name = {plain(name): name for name in params}
    current_names = {}
    mismatches = []
    for saved_name, start in state["start"].items():
        name = saved_name if saved_name in params else names_by_plain_name.get(plain(saved_name), "")
        current_names[saved_name] = name
        if name not in params or real_values_of(params[name]).shape != start.shape:
            mismatches.append(saved_name)
    saved_as_frozen = {plain(name) for name in state.get("frozen", ())}
    without_start = model.trained.keys() - current_names.values()
    mismatches += [name for name in without_start if plain(name) not in saved_as_frozen]
    if mismatches:
        raise ValueError(
            f"local_sgd: the state is of other parameters, such as {mismatches[0]!r}; make LocalSGD with the "
            "names and shapes that it was saved with"
        )
    if any(saved_name != name for saved_name, name in current_names.items()):
        state = _rename(state, current_names)
    return state, {name: params[name] for name in sorted(current_names.values())}


def _rename(entry: Any, new_names: Mapping[str, str]) -> Any:
    """Returns an entry of a snapshot with ``new_names`` in its keys and lists."""
    if isinstance(entry, dict):
        return {new_names.get(key, key): _rename(child, new_names) for key, child in entry.items()}
    if isinstance(entry, (list, tuple)):
        return type(entry)(_rename(child, new_names) for child in entry)
    if isinstance(entry, str):
        return new_names.get(entry, entry)
    return entry


def _upgrade_message(
    state: Mapping[str, Any],
    rule: Callable[[Codec], tuple[float, float]],
    feedback: error_feedback.ErrorFeedback | None,
) -> dict[str, Any]:
    """Returns a message of version 1 in the present form, and updates the residuals in ``feedback``.

    Version 1 applied rate and decay (``rule``) when a message arrived, and counted encodes on sending.
    """
    sent = dict(state["sent"])
    means = dict(state["means"])
    if not sent["failed"]:
        for names, codec_name in sent["codecs"]:
            rate, decay = rule(to_codec(codec_name))
            for name in names:
                means[name] = means[name] * rate
                if feedback is not None and feedback.residual(name) is not None:
                    feedback.residual(name).mul_(decay)
    if feedback is not None:
        feedback.count_all(sent["names"], -1)
    sent["spans"] = {name: [0, means[name].numel()] for name in sent["names"]}
    sent["buffers"] = {plain(name): buffer for name, buffer in sent["buffers"].items()}
    sent.update(rows=None, infinite=False, refused=False, work_s=0.0)
    buffer_means = {plain(name): mean for name, mean in state["buffers"].items()}
    return {"sent": sent, "means": means, "buffers": buffer_means}
