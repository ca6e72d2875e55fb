"""Snapshots of error feedback: their format, their validation, and resharding them for another world size.

A snapshot has, for each key, the residual, the count of encodes, and with momentum the velocity. Under HSDP a
residual is only the rank's shard, and the entry "places" says where it lies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict

from dance.base.snapshot import PER_RANK_REMEDY, unwrap_snapshot
from dance.codecs import codec as to_codec
from dance.codecs.arrays import Array, kind_of
from dance.codecs.arrays.errors import describe_type
from dance.codecs.base import DTYPES
from dance.codecs.migration import convert_slots

PLURAL = {"residual": "residuals", "velocity": "velocities"}

# Of a shard: the shape of the whole tensor, the dimension that is divided, and the shard's first index in it.
Place = tuple[tuple[int, ...], int, int]


class FeedbackSnapshot(TypedDict, total=False):
    """The entries of `ErrorFeedback.state_dict`; only ``codec`` and ``residuals`` are required."""

    codec: str
    residuals: dict[str | None, Array]
    velocities: dict[str | None, Array]
    steps: dict[str | None, int]
    owed: tuple[str | None, ...]  # the keys that ``residuals`` had when it was saved


@dataclass
class FeedbackState:
    """The content of a snapshot by key, as `ErrorFeedback` uses it."""

    residuals: dict[str | None, Array]
    velocities: dict[str | None, Array]
    steps: dict[str | None, int]

    def to_snapshot(self, codec: str) -> FeedbackSnapshot:
        """Returns the stored form; arrays are not copied."""
        return {
            "codec": codec,
            "residuals": dict(self.residuals),
            "velocities": dict(self.velocities),
            "steps": dict(self.steps),
        }

    @classmethod
    def from_snapshot(cls, snapshot: Mapping[str, Any], dtype: int, *, has_momentum: bool) -> FeedbackState:
        """Validates what a user passes as a `FeedbackSnapshot`, and returns a copy of its content.

        ``dtype`` (a position in `DTYPES`) and ``has_momentum`` describe the object that loads it.
        """
        for name in ("codec", "residuals"):
            if name not in snapshot:
                raise refused(f"it lacks {name!r}; pass what state_dict gave")
        if snapshot["codec"] != "auto":
            to_codec(snapshot["codec"])  # raises if it is invalid
        residuals = _load_arrays(snapshot, "residual", dtype)
        velocities = _load_arrays(snapshot, "velocity", dtype)
        if velocities and not has_momentum:
            raise refused("it holds velocities; pass the momentum it was made with")
        for key, velocity in velocities.items():
            _check_velocity(key, velocity, residuals.get(key))
        steps = slots_of(snapshot, "steps")
        for key, count in steps.items():
            if isinstance(count, bool) or not isinstance(count, int) or count < 0:
                raise refused(f"expected the steps of {key!r} to be a count, got {count!r}")
        check_residuals(snapshot, "ErrorFeedback")
        return cls(residuals, velocities, steps)


def _load_arrays(snapshot: Mapping[str, object], name: str, expected_dtype: int) -> dict[str | None, Array]:
    """Returns a copy of the "residual" or "velocity" (``name``) of each key."""
    copies: dict[str | None, Array] = {}
    for key, array in slots_of(snapshot, PLURAL[name]).items():
        label = f"{name} of {key!r}"
        copy = kind_of(array, label).copy(array)
        *_, dtype = kind_of(copy, label).write(copy, label)  # checks that it is writable; writes nothing
        if dtype != expected_dtype:
            raise refused(
                f"its {label} is {DTYPES[dtype]}, residuals here are {DTYPES[expected_dtype]}; "
                f"pass residual_dtype={DTYPES[dtype]!r}"
            )
        copies[key] = copy
    return copies


def _check_velocity(key: str | None, velocity: Array, residual: Array | None) -> None:
    """Raises ValueError unless a velocity has the library and shape of its residual."""
    velocity_type = _describe_array(velocity)
    residual_type = _describe_array(residual)
    if velocity_type != residual_type:
        raise refused(
            f"its velocity of {key!r} is a {velocity_type}, the residual a {residual_type}; "
            "pass what state_dict gave"
        )


def _describe_array(x: Array) -> str:
    return f"{describe_type(x)} {getattr(x, 'shape', '')}"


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
    snapshots = [unwrap_snapshot(state) for state in states]
    codecs = sorted({str(snapshot["codec"]) for snapshot in snapshots})
    if len(codecs) > 1:
        raise ValueError(f"reshard: expected the snapshots of one run, got codecs {', '.join(codecs)}")
    for snapshot in snapshots:
        check_residuals(snapshot, "reshard")
    if len(states) == world:
        return dict(states[rank])

    inherited_snapshots = snapshots[rank::world]
    residuals = _sum_arrays(inherited_snapshots, "residual")
    velocities = _sum_arrays(inherited_snapshots, "velocity")
    steps: dict[str | None, int] = {}
    for snapshot in snapshots:  # all ranks have the same counts
        for key, count in slots_of(snapshot, "steps").items():
            steps[key] = max(count, steps.get(key, 0))
    new_state = FeedbackState(residuals, velocities, steps)
    return dict(new_state.to_snapshot(snapshots[0]["codec"]))


def drop_arrays(snapshot: Mapping[str, Any]) -> FeedbackSnapshot:
    """Returns the part of ``snapshot`` that is equal at all ranks: the codec, and the counts of encodes."""
    return FeedbackState({}, {}, slots_of(snapshot, "steps")).to_snapshot(snapshot["codec"])


def _sum_arrays(snapshots: Sequence[Mapping[str, Any]], name: str) -> dict[str | None, Array]:
    """Returns for each key the sum of its "residual" or "velocity" (``name``) over ``snapshots``."""
    totals: dict[str | None, Array] = {}
    for snapshot in snapshots:
        for key, saved_array in slots_of(snapshot, PLURAL[name]).items():
            array = widen_shard(saved_array, snapshot.get("places", {}).get(key))
            if key in totals:
                _add(totals[key], array)
            else:
                totals[key] = kind_of(array, "reshard").copy(array)
    return totals


def widen_shard(shard: Array, place: Place | None) -> Array:
    """Returns the whole tensor, which is zero outside of ``shard``; an array that is whole stays as it is.

    The padding of a shard, which lies beyond the whole tensor, is dropped.
    """
    if place is None:
        return shard
    shape, dim, start = place
    if tuple(shard.shape) == tuple(shape):
        return shard
    other_sizes = [size for index, size in enumerate(shape) if index != dim]
    if [size for index, size in enumerate(shard.shape) if index != dim] != other_sizes:
        raise refused(f"expected a shard of a tensor of shape {shape}, got shape {tuple(shard.shape)}")
    whole = shard.new_zeros(shape)
    length = min(shard.shape[dim], shape[dim] - start)
    if length > 0:
        whole.narrow(dim, start, length).copy_(shard.narrow(dim, 0, length))
    return whole


def _add(total: Array, array: Array) -> None:
    if tuple(total.shape) != tuple(array.shape):
        raise ValueError(f"reshard: expected equal shapes, got {tuple(total.shape)} and {tuple(array.shape)}")
    kind_of(total, "reshard").add(total, array)


def check_residuals(state: Mapping[str, Any], who: str) -> None:
    """Raises ValueError, in the name of the caller ``who``, if a snapshot has lost residuals.

    That happens with checkpoint libraries that load only the keys which the target already has.
    """
    saved_keys = state.get("owed", ())
    lost_keys = [key for key in saved_keys if key not in state["residuals"]]
    if lost_keys:
        raise ValueError(
            f"{who}: the snapshot has lost {len(lost_keys)} of its residuals on its way, that of "
            f"{lost_keys[0]!r} the first; {PER_RANK_REMEDY}. To continue without them, drop state['owed']"
        )


def slots_of(state: Mapping[str, Any], entry: str) -> dict[str | None, Any]:
    """Returns the arrays or counts in one ``entry`` of a snapshot, by key."""
    slots = state.get(entry, {})
    if not isinstance(slots, Mapping):
        raise refused(f"expected {entry} by key, got {type(slots).__name__}")
    return convert_slots(slots, state, entry)


def refused(what: str) -> ValueError:
    """Returns the error for a snapshot that cannot be loaded."""
    return ValueError(f"ErrorFeedback: the snapshot cannot be loaded: {what}")
