"""Snapshots of local SGD: saves and loads them, also for other numbers of ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, TypedDict, cast

import torch

from dance.base.snapshot import (
    check_rank_and_world,
    rank_and_world,
    reshard_snapshots,
    unwrap_snapshot,
    wrap_snapshot,
)
from dance.codecs import feedback as error_feedback
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.groups.model_tensors import digest, get_real_values
from dance.local_sgd.message_state import MessageState, load_message, save_message
from dance.local_sgd.migration import convert_message, convert_snapshot
from dance.local_sgd.model import Tensors, TrackedModel, strip_wrappers
from dance.local_sgd.rounds import Progress, Rounds, check_own_weights
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.swaps import SwapState
from dance.local_sgd.vectors import clone_tensors, copy_tensors

VERSION = 2  # snapshots of version 1 do not say so
_NESTED_RECORDS = ("message", "sent", "weights", "swap", "feedback")  # dictionaries with fixed keys
_ENTRIES_WITHOUT_NAMES = ("outer_optimizer", "learning", "codec")


class _WeightsSummary(TypedDict, total=False):
    """Lets a resumed run tell whether its model holds the weights that this rank had."""

    digests: dict[str, int]
    swap: SwapState  # only if the weights were swapped


class _Snapshot(Progress, total=False):
    """The result of `LocalSGD.state_dict`."""

    version: int
    message: MessageState | None  # the delayed message that is not applied yet
    landed: int  # the number of messages applied
    trained: list[str]  # the parameters that a step may have changed since they were sent
    frozen: list[str]
    bytes_sent: int
    raw_bytes: int
    start: Tensors
    weights: _WeightsSummary
    whole_tensors: bool  # whether delayed messages never split a tensor
    folded: bool  # whether the weights may hold encoding errors
    outer_optimizer: dict[str, Any]
    rank: int
    world: int
    shard: str | None
    feedback: Mapping[str, Any] | None  # the state of `ErrorFeedback`, with the residuals
    replaced: bool  # whether the next average must be uncompressed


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
    # This comes first, because the message changes the start and the residuals until it has arrived.
    message = save_message(rounds.pending) if with_message else None
    rank, world = rank_and_world(placement.user_group)
    state: _Snapshot = {
        "version": VERSION,
        "message": message,
        "landed": shared.num_applied,
        "trained": sorted(model.touched),
        "frozen": list(model.frozen),
        "bytes_sent": placement.bytes_sent,
        "raw_bytes": placement.raw_bytes,
        "start": clone_tensors(shared.tensors),
        "weights": _describe_weights(rounds),
        "whole_tensors": schedule.whole_tensors,
        "folded": shared.has_folded_errors,
        "outer_optimizer": deepcopy(shared.outer_optimizer.state_dict()),
        "rank": rank,
        "world": world,
        "shard": placement.describe_shard(),
        "feedback": None if feedback is None else unwrap_snapshot(feedback.state_dict()),
    }
    if model.is_replaced or not with_message:
        state["replaced"] = True
    return wrap_snapshot({**state, **rounds.progress()})


def _describe_weights(rounds: Rounds) -> _WeightsSummary:
    """Returns the summary of this rank's weights; a snapshot does not hold the weights themselves."""
    if rounds.saved_digests is not None:  # no step was taken since a snapshot was loaded
        return {"digests": dict(rounds.saved_digests)}
    swap = rounds.swaps.state_dict()
    if swap is not None:  # the program may resume with the swapped weights or with the trained ones
        return {"digests": {}, "swap": swap}
    return {"digests": {name: digest(weight) for name, weight in rounds.shared.model.weights().items()}}


def load(rounds: Rounds, state_dict: Mapping[str, Any]) -> None:
    """Loads a snapshot. Raises ValueError, with nothing changed, if it does not fit."""
    shared = rounds.shared
    model = shared.model
    feedback = shared.options.feedback
    rank, world = rank_and_world(shared.placement.user_group)
    # Look the parameters up again: ``load_state_dict(assign=True)`` may have replaced them.
    model.survey(buffers=False)
    state = _select_rank(state_dict, rank, world, rounds.schedule.every)
    state, trained_params = _match_parameters(state, model)
    _check_options(state, shared)
    # With members, the first step gives all nodes the newest model of any.
    foreign_digests = [] if shared.options.has_members else _list_foreign_digests(state_dict, state)
    check_own_weights(map(get_real_values, trained_params.values()), foreign_digests)
    if rounds.pending is not None:
        rounds.pending.wait()  # its residuals must not change any more
    if feedback is not None and state["feedback"] is not None:
        check_rank_and_world(
            (state["rank"], state["world"]), (rank, world), "local_sgd", "dance.local_sgd.reshard"
        )
        feedback.load_state_dict(_move_to_coding_device(state["feedback"]))
    with model.inference_mode():
        if trained_params.keys() != model.trained.keys():  # layers were unfrozen, before or after saving
            model.retrack(trained_params)
            shared.reallocate(state["start"], kept_starts={})
        copy_tensors(shared.tensors, state["start"])
        shared.outer_optimizer.load_state_dict(state["outer_optimizer"])
        rounds.pending = load_message(convert_message(state["message"], shared), shared)
    _load_counters(rounds, state)

    model.touched = set(state["trained"])
    model.loaded = {}  # forgets which weights the program has loaded into the model so far
    model.is_replaced = state.get("replaced", False)
    rounds.swaps.load_state_dict(state["weights"].get("swap"))
    rounds.saved_digests = state["weights"]["digests"]  # the program may load the model until its next step
    rounds.foreign_digests = foreign_digests
    rounds.has_stepped = False


def _list_foreign_digests(state_dict: Mapping[str, Any], own_state: _Snapshot) -> list[set[int]]:
    """Returns the digests of those ranks' weights in a full state that differ from this rank's."""
    own_digests = set(own_state["weights"]["digests"].values())
    states = state_dict.get("ranks", ())
    if len(states) != own_state["world"]:  # another number of ranks cannot continue each model anyway
        return []
    foreign_digests = []
    for state in states:
        digests = set(unwrap_snapshot(state).get("weights", {}).get("digests", {}).values())
        if digests and own_digests and digests != own_digests:
            foreign_digests.append(digests)
    return foreign_digests


def load_if_outdated(rounds: Rounds, state_dict: Mapping[str, Any]) -> bool:
    """Loads only the residuals, and returns True, if the snapshot holds no message that the start lacks."""
    shared = rounds.shared
    rank, world = rank_and_world(shared.placement.user_group)
    state = _select_rank(state_dict, rank, world, rounds.schedule.every)
    num_messages = state["landed"] + bool(state["message"])
    if shared.num_applied == 0 or num_messages > shared.num_applied:
        return False
    state, _ = _match_parameters(state, shared.model)
    _check_options(state, shared)
    if shared.options.feedback is not None and state["feedback"] is not None:
        shared.options.feedback.load_state_dict(_move_to_coding_device(state["feedback"]))
    shared.placement.bytes_sent = int(state["bytes_sent"])
    shared.placement.raw_bytes = int(state["raw_bytes"])
    return True


def _move_to_coding_device(feedback_state: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a snapshot of error feedback without tensors on a GPU for which this build has no kernels."""
    state = dict(unwrap_snapshot(feedback_state))
    for kind in state.keys() & {"residuals", "velocities"}:
        state[kind] = dict(state[kind])
        for name, tensor in state[kind].items():
            if isinstance(tensor, torch.Tensor) and tensor.is_cuda:
                state[kind][name] = tensor.to(coding_device(tensor.device))
    return state


def _check_options(state: _Snapshot, shared: SharedModel) -> None:
    """Raises ValueError for a snapshot of another shard, or one with residuals that would be lost."""
    placement = shared.placement
    if placement.sharded and state["shard"] not in (None, placement.describe_shard()):
        raise ValueError(
            f"local_sgd: the state is of shard {state['shard']}, this rank holds "
            f"{placement.describe_shard()}; load each rank's own. After sync() the model alone can be loaded "
            "with another sharding"
        )
    if shared.options.feedback is None and state["feedback"] is not None:
        raise ValueError(
            "local_sgd: the state holds residuals; pass feedback=True and low_memory=False, or drop "
            "state['feedback']"
        )


def _load_counters(rounds: Rounds, state: _Snapshot) -> None:
    """Loads how far the run has come."""
    rounds.resume(state)
    schedule = rounds.schedule
    schedule.whole_tensors = state["whole_tensors"]

    shared = rounds.shared
    shared.num_applied = int(state["landed"])
    shared.has_folded_errors = state["folded"]
    # Before their next message the ranks compare this, to detect snapshots of different moments.
    shared.resume_point = (digest(shared.start.values), schedule.steps_in_round)

    placement = shared.placement
    # Add the bytes with which this process has copied the model from rank 0 when it started.
    placement.bytes_sent = int(state["bytes_sent"]) + placement.copied_nbytes
    placement.raw_bytes = int(state["raw_bytes"])
    placement.copied_nbytes = 0


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Returns the `LocalSGD` snapshot for ``rank`` of ``world`` from those of all former ranks, in order.

    The mean of the residuals over all ranks is preserved. With a pending message (``delay``) rank r needs the
    model of former rank r % len(states); call `LocalSGD.sync` before saving to have one model for all. Raises
    ValueError unless ``states`` holds the snapshot of every former rank.
    """
    state = reshard_snapshots(states, rank, world, "feedback", _reshard_feedback)
    if len(states) != world:  # like the model, these entries belong to one former rank
        former_state = unwrap_snapshot(states[rank % len(states)])
        for key in ("message", "weights", "replaced", "shard", "start", "outer_optimizer"):
            if key in former_state:
                state[key] = former_state[key]
    return state


def _reshard_feedback(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Divides residuals among ``world`` ranks so that their mean stays the same, instead of their sum."""
    state = unwrap_snapshot(error_feedback.reshard(states, rank, world))
    factor = world / len(states)
    for kind in ("residuals", "velocities"):
        state[kind] = {name: tensor * factor for name, tensor in state[kind].items()}
    return state


def _select_rank(state: object, rank: int, world: int, every: int) -> _Snapshot:
    """Returns the snapshot of ``rank``, from its own or those of all ranks. Raises ValueError for others."""
    entries: Mapping[str, Any] = {}
    if isinstance(state, Mapping) and "ranks" in state:  # a result of full_state_dict
        entries = unwrap_snapshot(reshard(state["ranks"], rank, world))
    elif isinstance(state, Mapping):
        entries = unwrap_snapshot(state)
    for key in ("start", "rank", "world", "feedback"):
        if key not in entries:
            raise ValueError(
                f"local_sgd: expected what state_dict or reshard gave, got a {type(state).__name__} without "
                f"the entry {key!r}"
            )
    if entries.get("version", 1) > VERSION:
        raise ValueError(f"local_sgd: the state is of version {entries['version']}; upgrade dance to load it")
    return cast(_Snapshot, convert_snapshot(entries, every))


def _match_parameters(state: _Snapshot, model: TrackedModel) -> tuple[_Snapshot, Tensors]:
    """Returns the snapshot with the names of ``model``, and the parameters that it averages.

    Names may differ by what wrappers such as torch.compile add, which `strip_wrappers` removes.

    Raises:
        ValueError: If the snapshot is one of other parameters.
    """
    params = model.trained | model.frozen | model.ignored()  # a run of version 0.5 has averaged those too
    names_by_plain_name = {strip_wrappers(name): name for name in params}
    current_names = {}
    mismatches = []
    for saved_name, start in state["start"].items():
        name = saved_name if saved_name in params else names_by_plain_name.get(strip_wrappers(saved_name), "")
        current_names[saved_name] = name
        if name not in params or get_real_values(params[name]).shape != start.shape:
            mismatches.append(saved_name)
    frozen_names = {strip_wrappers(name) for name in state["frozen"]}
    names_without_start = model.trained.keys() - current_names.values()
    mismatches += [name for name in names_without_start if strip_wrappers(name) not in frozen_names]
    if mismatches:
        raise ValueError(
            f"local_sgd: the state is of other parameters, such as {mismatches[0]!r}; make LocalSGD with the "
            "names and shapes that it was saved with"
        )
    if any(saved_name != name for saved_name, name in current_names.items()):
        state = cast(_Snapshot, _rename_in_record(state, current_names))
    return state, {name: params[name] for name in sorted(current_names.values())}


def _rename_in_record(record: Mapping[str, object], new_names: Mapping[str, str]) -> dict[str, object]:
    """Returns a snapshot, or one of its nested records, with ``new_names`` for the parameters.

    The record's own keys stay, even if a parameter has the same name, such as "means".
    """
    new_record: dict[str, object] = {}
    for key, entry in record.items():
        if key in _ENTRIES_WITHOUT_NAMES:
            new_record[key] = entry
        elif key in _NESTED_RECORDS and isinstance(entry, dict):
            new_record[key] = _rename_in_record(entry, new_names)
        else:
            new_record[key] = _rename(entry, new_names)
    return new_record


def _rename(entry: object, new_names: Mapping[str, str]) -> object:
    """Returns an entry of a snapshot with ``new_names`` in its keys and lists."""
    if isinstance(entry, dict):
        return {new_names.get(key, key): _rename(child, new_names) for key, child in entry.items()}
    if isinstance(entry, (list, tuple)):
        return type(entry)(_rename(child, new_names) for child in entry)
    if isinstance(entry, str):
        return new_names.get(entry, entry)
    return entry
