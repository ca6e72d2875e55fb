"""Validation of error feedback snapshots, and resharding them for another world size."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dance.base.snapshot import REMEDY, restored
from dance.codecs.arrays import kind_of

PLURAL = {"residual": "residuals", "velocity": "velocities"}


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Returns the snapshot for ``rank`` of ``world`` ranks, built from the snapshots of another world size.

    ``states`` are the former snapshots in order of rank. The sum of all residuals is preserved: former rank i
    goes to rank i % world, where residuals (and velocities) are added in float32; new ranks without a former
    one start from zeros. With an unchanged number of ranks all bits are kept. Raises ValueError for an
    invalid rank, and for snapshots of different codecs.
    """
    if not states or world < 1 or not 0 <= rank < world:
        raise ValueError(
            f"reshard: expected states of former ranks and a rank in [0, world), got {len(states)} states, "
            f"rank {rank}, world {world}"
        )
    given, states = states, [restored(state) for state in states]
    codecs = sorted({str(state["codec"]) for state in states})
    if len(codecs) > 1:
        raise ValueError(f"reshard: expected the snapshots of one run, got codecs {', '.join(codecs)}")
    for state in states:
        check_residuals(state, "reshard")
    if len(states) == world:
        return dict(given[rank])
    merged: dict[str, Any] = {"codec": states[0]["codec"]}
    mine = states[rank::world]
    for name in ("residual", "velocity"):
        merged[PLURAL[name]] = {}
        for state in mine:
            for key, array in slots_of(state, PLURAL[name], name).items():
                slots = merged if key is None else merged[PLURAL[name]]
                at = f"unnamed_{name}" if key is None else key
                if at in slots:
                    _add(slots[at], array)
                else:
                    slots[at] = kind_of(array, "reshard").copy(array)
    for state in states:  # all ranks have the same counts
        for key, count in slots_of(state, "steps", "steps").items():
            slots = merged if key is None else merged.setdefault("steps", {})
            at = "unnamed_steps" if key is None else key
            slots[at] = max(count, slots.get(at, 0))
    merged.setdefault("steps", {})
    return merged


def _add(total: Any, array: Any) -> None:
    if tuple(total.shape) != tuple(array.shape):
        raise ValueError(f"reshard: expected equal shapes, got {tuple(total.shape)} and {tuple(array.shape)}")
    kind_of(total, "reshard").add(total, array)


def check_residuals(state: Mapping[str, Any], who: str) -> None:
    """Raises ValueError if the snapshot lacks residuals that it was saved with."""
    lost = [name for name in state.get("owed", ()) if name not in state["residuals"]]
    if lost:
        raise ValueError(
            f"{who}: the snapshot has lost {len(lost)} of its residuals on its way, that of {lost[0]!r} the "
            f"first; {REMEDY}. To continue without them, drop state['owed']"
        )


def slots_of(state: Mapping[str, Any], named: str, unnamed: str) -> dict[str | None, Any]:
    """Returns a snapshot's arrays or counts by key; None is the key of the one without a name."""
    found = state.get(named, {})
    if not isinstance(found, Mapping):
        raise refused(f"expected {named} by key, got {type(found).__name__}")
    slots: dict[str | None, Any] = dict(found)
    if f"unnamed_{unnamed}" in state:
        slots[None] = state[f"unnamed_{unnamed}"]
    return slots


def refused(what: str) -> ValueError:
    """Returns the error for a snapshot that cannot be loaded."""
    return ValueError(f"ErrorFeedback: the snapshot cannot be loaded: {what}")
