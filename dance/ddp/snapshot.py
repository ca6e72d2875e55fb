"""Snapshots of a `CompressionState`: their format, the check that they fit a model, and resharding.

Each rank has a snapshot of its own, because the residuals of the ranks differ.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, TypedDict, cast

from dance.base.snapshot import admit_other_place, reshard_snapshots, unwrap_snapshot
from dance.batch_norm import NormState
from dance.codecs import feedback as error_feedback
from dance.codecs.feedback_snapshot import FeedbackSnapshot, drop_arrays
from dance.ddp.migration import convert_snapshot
from dance.ddp.powersgd import LowRankSnapshot
from dance.lowrank.discards import DiscardSnapshot
from dance.lowrank.look_ahead import LookAheadSnapshot
from dance.lowrank.reducer import ReducerSnapshot

RankStates: TypeAlias = Sequence[Mapping[str, Any]]  # the results of `state_dict` at all ranks, in order


class _OptionalEntries(TypedDict, total=False):
    """Entries that only runs with these features have, in tuples like the policy."""

    low_rank: tuple[ReducerSnapshot]
    look_ahead: tuple[LookAheadSnapshot]
    batch_norm: tuple[NormState]
    discards: tuple[DiscardSnapshot]
    masked: tuple[str, ...]


class RankSnapshot(_OptionalEntries):
    """The entries of `CompressionState.state_dict`.

    `wrap_snapshot` packs them for checkpoint libraries, and `unwrap_snapshot` unpacks them.
    """

    step: int
    rank: int
    world: int  # 0: saved before the first step
    residuals: FeedbackSnapshot
    by_shape: bool  # False until `migration.order_by_shape` has had the model
    factors: LowRankSnapshot  # the state of PowerSGD, with its "factors" by parameter name
    layout: list[list[str]]  # the names of the parameters in each bucket
    # The state of the policy that chooses codecs. A tuple keeps checkpoint libraries from flattening it.
    policy: tuple[Mapping[str, Any]] | None


def unpack_snapshot(state: object) -> RankSnapshot:
    """Returns the entries of a result of ``state_dict`` or `reshard`; ValueError for anything else."""
    if isinstance(state, Mapping):
        entries = unwrap_snapshot(state)
        if "residuals" in entries:
            return cast(RankSnapshot, convert_snapshot(entries))
    raise ValueError("CompressionState: expected what state_dict or reshard gave")


@dataclass
class SnapshotOrigin:
    """The rank, world size and parameters of a loaded snapshot, to be compared with those of a DDP module."""

    rank_and_world: tuple[int, int] | None  # None: saved before the first step
    sizes: dict[str, int | None]  # elements by parameter name; None: unknown
    rank_states: RankStates | None  # if the snapshot was made from those of all ranks

    @classmethod
    def from_snapshot(cls, snapshot: RankSnapshot, rank_states: RankStates | None) -> SnapshotOrigin:
        """Collects every parameter that ``snapshot`` names; only a residual shows a parameter's size."""
        sizes: dict[str, int | None] = {}
        for bucket_names in snapshot["layout"]:
            for name in bucket_names:
                sizes[name] = None
        for name in snapshot["factors"]["factors"]:
            sizes[name] = None
        for key, residual in snapshot["residuals"]["residuals"].items():
            sizes[str(key)] = residual.numel()
        rank_and_world = (snapshot["rank"], snapshot["world"]) if snapshot["world"] else None
        return cls(rank_and_world, sizes, rank_states)

    def check(self, model_sizes: Mapping[str, int]) -> None:
        """Raises ValueError if the parameters differ from the saved ones."""
        for name, saved_numel in self.sizes.items():
            if name not in model_sizes:
                raise _make_model_error(name, "is no parameter here")
            if saved_numel is not None and saved_numel != model_sizes[name]:
                raise _make_model_error(name, f"has {saved_numel} elements, here {model_sizes[name]}")


def _make_model_error(name: str, problem: str) -> ValueError:
    return ValueError(
        f"CompressionState: the snapshot is of another model: its {name!r} {problem}; load it "
        "around the model that it was saved with"
    )


def adopt_snapshot(snapshot: RankSnapshot, rank: int, world: int) -> RankSnapshot:
    """Returns ``snapshot`` for ``rank`` of ``world``. Only the rank that saved the residuals gets them."""
    saved_place = (snapshot["rank"], snapshot["world"])
    if snapshot["world"] == 0 or saved_place == (rank, world):
        return snapshot
    admit_other_place(saved_place, (rank, world), "CompressionState", "dance.ddp.reshard")
    adopted = snapshot.copy()
    adopted["rank"] = rank
    adopted["world"] = world
    if snapshot["rank"] != rank:
        adopted["residuals"] = drop_arrays(snapshot["residuals"])
    if snapshot["world"] != world:  # otherwise the saver keeps it, and all ranks need the same layout
        adopted.pop("batch_norm", None)
    return adopted


def reshard(states: Sequence[Mapping[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Converts `CompressionState` snapshots to another world size, preserving the sum of the residuals.

    `dance.codecs.feedback.reshard` divides the residuals. The offsets of BatchNorm are learned again, and
    all other entries come from rank 0.

    Args:
        states: The ``state_dict()`` of each former rank, in order.
        rank, world: This rank and the world size in the new run.

    Returns:
        The argument for this rank's ``load_state_dict``.

    Example:
        >>> state.load_state_dict(dance.ddp.reshard(states, dist.get_rank(), dist.get_world_size()))
    """
    state = reshard_snapshots(states, rank, world, "residuals", error_feedback.reshard)
    if len(states) != world:
        state.pop("batch_norm", None)
    return state
