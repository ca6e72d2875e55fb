"""Validation of error feedback snapshots, and resharding them for another world size."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dance.base.snapshot import REMEDY, restored
from dance.codecs.arrays import Array, kind_of

PLURAL = {"residual": "residuals", "velocity": "velocities"}


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Converts snapshots of error feedback to another world size, preserving the sum of all residuals.

    Former rank i goes to rank i % world, where residuals (and velocities) are added in float32; new ranks
    without a former one start from zeros. With an unchanged number of ranks all bits are kept.

    Args:
        states: The snapshots of all former ranks, in order.
        rank: The new rank.
        world: The new world size.

    Returns:
        The snapshot for ``rank``.

    Raises:
        ValueError: The rank is invalid, or the snapshots have different codecs.
    """
    if not states or world < 1 or not 0 <= rank < world:
        raise ValueError(
            f"reshard: expected states of former ranks and a rank in [0, world), got {len(states)} states, "
            f"rank {rank}, world {world}"
        )
    snapshots = [restored(state) for state in states]
    codecs = sorted({str(snapshot["codec"]) for snapshot in snapshots})
    if len(codecs) > 1:
        raise ValueError(f"reshard: expected the snapshots of one run, got codecs {', '.join(codecs)}")
    for snapshot in snapshots:
        check_residuals(snapshot, "reshard")
    if len(states) == world:
        return dict(states[rank])

    merged: dict[str, Any] = {"codec": snapshots[0]["codec"]}
    for name, plural in PLURAL.items():
        store_slots(merged, plural, name, _sum_arrays(snapshots[rank::world], name))
    steps: dict[str | None, int] = {}
    for snapshot in snapshots:  # all ranks have the same counts
        for key, count in slots_of(snapshot, "steps", "steps").items():
            steps[key] = max(count, steps.get(key, 0))
    store_slots(merged, "steps", "steps", steps)
    return merged


def _sum_arrays(snapshots: Sequence[Mapping[str, Any]], name: str) -> dict[str | None, Array]:
    """Returns for each key the sum of its "residual" or "velocity" (``name``) over ``snapshots``."""
    totals: dict[str | None, Array] = {}
    for snapshot in snapshots:
        for key, array in slots_of(snapshot, PLURAL[name], name).items():
            if key in totals:
                _add(totals[key], array)
            else:
                totals[key] = kind_of(array, "reshard").copy(array)
    return totals


def _add(total: Array, array: Array) -> None:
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
    named_slots = state.get(named, {})
    if not isinstance(named_slots, Mapping):
        raise refused(f"expected {named} by key, got {type(named_slots).__name__}")
    slots: dict[str | None, Any] = dict(named_slots)
    if f"unnamed_{unnamed}" in state:
        slots[None] = state[f"unnamed_{unnamed}"]
    return slots


def store_slots(state: dict[str, Any], named: str, unnamed: str, slots: Mapping[str | None, object]) -> None:
    """The inverse of `slots_of`. The key None gets an entry of its own, so that all keys are strings."""
    state[named] = {key: value for key, value in slots.items() if key is not None}
    if None in slots:
        state[f"unnamed_{unnamed}"] = slots[None]


def refused(what: str) -> ValueError:
    """Returns the error for a snapshot that cannot be loaded."""
    return ValueError(f"ErrorFeedback: the snapshot cannot be loaded: {what}")
