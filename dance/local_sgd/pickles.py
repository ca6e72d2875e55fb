"""Copies and pickles of `LocalSGD`: one flat dictionary, with the same keys in all versions.

The dictionary has the state of the schedule, the placement, the options, the shared model and the rounds, and
also the pending message and the tuner, if there are any.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from dance.base.snapshot import check_default_group
from dance.local_sgd.auto import TunedRounds
from dance.local_sgd.loops import make_rounds
from dance.local_sgd.message_state import load_message, save_message
from dance.local_sgd.migration import convert_message, convert_pickle
from dance.local_sgd.placement import Placement
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import Options, SharedModel

# For each part, the key of each attribute. One that is missing from an earlier pickle keeps its default.
_SCHEDULE_KEYS = {
    "every": "every",
    "delay": "delay",
    "round": "round",
    "steps_in_round": "_since",
    "whole_tensors": "_whole_tensors",
    "extra_steps": "_extra_steps",
    "extra_steps_taken": "_extra_taken",
    "lockstep": "_in_lockstep",
    "steps": "_inner_steps",
}
_PLACEMENT_KEYS = {
    "sites": "_sites",
    "sharded": "_sharded",
    "all_on_gpus": "_all_on_gpus",
    "bytes_sent": "bytes_sent",
    "raw_bytes": "raw_bytes",
    "copied_nbytes": "_copied_nbytes",
}
_OPTIONS_KEYS = {
    "codec": "codec",
    "sync_codec": "sync_codec",
    "feedback": "feedback",
    "make_outer": "_make_outer",
    "has_default_outer": "_has_rule",
    "low_rank": "_low_rank",
    "owns_feedback": "_owns_feedback",
    "low_memory": "_low_memory",
    "folds_errors": "_folds",
    "has_members": "_atomic",
}
_SHARED_KEYS = {
    "num_applied": "_landed",
    "has_unapplied": "_has_unapplied",
    "has_skipped_step": "_skipped",
    "has_folded_errors": "_folded",
    "resume_point": "_resumed",
}
_ROUNDS_KEYS = {"has_stepped": "_checked", "saved_digests": "_resuming"}


def flatten(rounds: Rounds) -> dict[str, Any]:
    """Returns the state of all parts. Raises TypeError unless they use the default process group."""
    shared = rounds.shared
    placement = shared.placement
    check_default_group(placement.user_group, "local_sgd")
    if placement.sites is not None:
        check_default_group(placement.group, "local_sgd")
    state: dict[str, object] = {
        "_message": save_message(rounds.pending),  # comes first: a message changes the start as it arrives
        "_model": shared.model,
        "_trained": shared.model.touched,
        "_start": {name: start.clone() for name, start in shared.tensors.items()},
        "outer_optimizer": deepcopy(shared.outer_optimizer.state_dict()),
        "_learning": rounds.tuner if isinstance(rounds, TunedRounds) else None,
    }
    state |= _read_attributes(rounds.schedule, _SCHEDULE_KEYS)
    state |= _read_attributes(placement, _PLACEMENT_KEYS)
    state |= _read_attributes(shared.options, _OPTIONS_KEYS)
    state |= _read_attributes(shared, _SHARED_KEYS)
    state |= _read_attributes(rounds, _ROUNDS_KEYS)
    return state


def _read_attributes(part: object, keys: Mapping[str, str]) -> dict[str, object]:
    """Returns the attributes of ``part`` under their stored keys; ``keys`` maps attributes to those."""
    return {key: getattr(part, attribute) for attribute, key in keys.items()}


def _pop_attributes(state: dict[str, Any], keys: Mapping[str, str]) -> dict[str, Any]:
    """Removes the entries of one part from ``state``, and returns them by the names of its attributes."""
    return {attribute: state.pop(key) for attribute, key in keys.items() if key in state}


def rebuild(flat_state: Mapping[str, Any]) -> tuple[Rounds, dict[str, Any]]:
    """Returns the parts of a result of `flatten`, and its other entries, such as those of a subclass."""
    state = convert_pickle(flat_state)
    model = state.pop("_model")
    tuner = state.pop("_learning")
    model.touched = state.pop("_trained")
    schedule = Schedule(**_pop_attributes(state, _SCHEDULE_KEYS))
    placement = Placement(model=model, **_pop_attributes(state, _PLACEMENT_KEYS))
    options = Options(**_pop_attributes(state, _OPTIONS_KEYS))
    shared = SharedModel(placement, options, state.pop("_start"))
    vars(shared).update(_pop_attributes(state, _SHARED_KEYS))
    shared.outer_optimizer.load_state_dict(state.pop("outer_optimizer"))
    rounds = make_rounds(schedule, shared, tuner)
    vars(rounds).update(_pop_attributes(state, _ROUNDS_KEYS))
    rounds.pending = load_message(convert_message(state.pop("_message"), shared), shared)
    return rounds, state
