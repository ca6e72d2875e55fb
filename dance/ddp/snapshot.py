"""Snapshots of a `CompressionState`: their format, the check that they fit a model, and resharding.

Each rank has a snapshot of its own, because the residuals of the ranks differ.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, NotRequired

import torch
import torch.distributed as dist

from dance.base.other_world import share_refusal
from dance.base.snapshot import admit_other_place, rank_and_world, reshard_snapshots, unwrap_snapshot
from dance.batch_norm import NormState
from dance.codecs import feedback as error_feedback
from dance.codecs.feedback_snapshot import drop_arrays
from dance.ddp.powersgd import LowRankSnapshot
from dance.distributed.groups.torch_internals import get_store
from dance.gradients.mean import MeanSnapshot
from dance.gradients.migration import convert_replicated


class RankSnapshot(MeanSnapshot):
    """The entries of `CompressionState.state_dict`.

    `wrap_snapshot` packs them for checkpoint libraries, and `unwrap_snapshot` unpacks them.
    """

    step: int
    rank: int
    world: int  # 0: saved before the first step
    by_shape: bool  # False until `migration.order_by_shape` has had the model
    factors: LowRankSnapshot  # the state of PowerSGD, with its "factors" by parameter name
    layout: list[list[str]]  # the names of the parameters in each bucket
    # The state of the policy that chooses codecs. A tuple keeps checkpoint libraries from flattening it.
    policy: tuple[Mapping[str, Any]] | None
    batch_norm: NotRequired[tuple[NormState]]


def unpack_snapshot(state: object) -> RankSnapshot:
    """Returns the entries of a result of ``state_dict`` or `reshard`; ValueError for anything else."""
    if isinstance(state, Mapping):
        entries = unwrap_snapshot(state)
        if "residuals" in entries:
            snapshot: RankSnapshot = convert_replicated(entries)
            return snapshot
    raise ValueError("CompressionState: expected what state_dict or reshard gave")


def check_model(snapshot: RankSnapshot, params: Mapping[str, torch.Tensor]) -> None:
    """Raises ValueError unless ``params`` have all that ``snapshot`` names; only a residual shows a size."""
    residuals = snapshot["residuals"]["residuals"]
    for name in map(str, chain(*snapshot["layout"], snapshot["factors"]["factors"], residuals)):
        if name not in params:
            problem = "is no parameter here"
        elif name in residuals and residuals[name].numel() != params[name].numel():
            problem = f"has {residuals[name].numel()} elements, here {params[name].numel()}"
        else:
            continue
        raise ValueError(
            f"CompressionState: the snapshot is of another model: its {name!r} {problem}; load it "
            "around the model that it was saved with"
        )


def adopt_snapshot(snapshot: RankSnapshot, group: dist.ProcessGroup | None) -> RankSnapshot:
    """Returns ``snapshot`` for this rank of ``group``. Only the rank that saved the residuals gets them."""
    rank, world = rank_and_world(group)
    saved_place = (snapshot["rank"], snapshot["world"])
    if snapshot["world"] == 0 or saved_place == (rank, world):
        return snapshot
    if world not in (1, snapshot["world"]):
        share_refusal(get_store(group), saved_place, (rank, world), "CompressionState", "dance.ddp.reshard")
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
