"""Copies and pickles of `LocalSGD`: one flat dictionary, with the same keys in all versions."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from dance.base.snapshot import check_group
from dance.distributed.model_tensors import ModelTensors
from dance.local_sgd.auto import TunedRounds
from dance.local_sgd.checks import Checks
from dance.local_sgd.extra_steps import ExtraStepRounds
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.placement import Placement
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import Options, SharedModel
from dance.local_sgd.snapshot import load_message, save_message


def _keys(*same: str, **renamed: str) -> dict[str, str]:
    """Maps attributes to their keys; the key ``_name`` is that of the attribute ``name``."""
    return {key.lstrip("_"): key for key in same} | renamed


# An attribute whose key is missing from an earlier version's pickle keeps its default.
_SCHEDULE = _keys("every", "delay", "round", "_since", "_whole_tensors", "_extra_steps", "_extra_taken")
_SCHEDULE |= _keys(lockstep="_in_lockstep", steps="_inner_steps")
_PLACEMENT = _keys("_sites", "_sharded", "_all_on_gpus", "bytes_sent", "raw_bytes", "_copied_nbytes")
_OPTIONS = _keys("codec", "sync_codec", "decay", "feedback", "_make_outer", "_has_rule", "_low_rank")
_OPTIONS |= _keys("_owns_feedback", "_low_memory", "_folds", "_atomic")
_SHARED = _keys("_origin", "_landed", "_skipped", "_folded", "_resumed", "_warned")
_CHECKS = _keys("_has_ddp", "_told_unsent", "_told_waiting", stepped="_checked", resumed="_resuming")
_RETIRED = ("_group", "_given", "_hierarchical", "_least", "_wait_s", "_start_vector")


def flattened(rounds: Rounds) -> dict[str, Any]:
    """Returns the state of all parts. Raises TypeError unless they use the default process group."""
    shared, placement = rounds.shared, rounds.shared.placement
    check_group(placement.given or placement.group, "local_sgd")
    state = {
        "_message": save_message(rounds.pending),  # first: it waits
        "_model": shared.model,
        "_trained": shared.model.touched,
        "_start": {name: each.clone() for name, each in shared.tensors.items()},
        "outer_optimizer": deepcopy(shared.outer_optimizer.state_dict()),
        "_learning": rounds.tuner if isinstance(rounds, TunedRounds) else None,
    }
    parts = (rounds.schedule, placement, shared.options, shared, rounds.checks)
    for part, keys in zip(parts, (_SCHEDULE, _PLACEMENT, _OPTIONS, _SHARED, _CHECKS), strict=True):
        state |= {key: getattr(part, name) for name, key in keys.items()}
    return state


def rebuilt(flat: Mapping[str, Any]) -> tuple[Rounds, dict[str, Any]]:
    """Returns the parts of a `flattened` state, and its other entries, such as those of a subclass."""
    state = {key: value for key, value in flat.items() if key not in _RETIRED}

    def taken(keys: Mapping[str, str]) -> dict[str, Any]:
        return {name: state.pop(key) for name, key in keys.items() if key in state}

    model, tuner = state.pop("_model"), state.pop("_learning")
    if isinstance(model, ModelTensors):  # of version 0.2, which did not keep the module
        model = TrackedModel((), model, state.pop("_buffers"))
        state |= {"_whole_tensors": True, "_checked": True}
    model.touched = state.pop("_trained")
    schedule, checks = Schedule(**taken(_SCHEDULE)), Checks(automatic=tuner is not None, **taken(_CHECKS))
    placement = Placement(model=model, **taken(_PLACEMENT))
    shared = SharedModel(placement, Options(**taken(_OPTIONS)), state.pop("_start"))
    vars(shared).update(taken(_SHARED))
    shared.outer_optimizer.load_state_dict(state.pop("outer_optimizer"))
    rounds: Rounds
    if tuner is not None:
        rounds = TunedRounds(schedule, shared, checks, tuner)
    elif schedule.extra_steps:
        rounds = ExtraStepRounds(schedule, shared, checks)
    else:
        rounds = Rounds(schedule, shared, checks)
    rounds.pending = load_message(state.pop("_message"), shared)
    return rounds, state
