"""What a rank of a sharded model can use of a snapshot that another rank has saved."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from dance.base.other_world import share_refusal
from dance.base.snapshot import admit_other_place, find_other_place, rank_and_world, unwrap_snapshot
from dance.codecs.feedback_snapshot import drop_arrays
from dance.distributed.torch_internals import get_store
from dance.fsdp.replicas import ReplicaGroup


def adopt_snapshot(state: Mapping[str, Any], replicas: dist.ProcessGroup | None) -> dict[str, Any]:
    """Returns the entries of ``state`` for this rank, whose shard the ranks ``replicas`` hold too.

    Only the rank that has saved the residuals gets them. All ranks that hold its shard get the bases and
    last updates of that shard, in which they must agree.
    """
    snapshot = unwrap_snapshot(state)
    saved_place = find_other_place(state)
    if saved_place is None:
        return snapshot
    share_refusal(get_store(), saved_place, rank_and_world(), "fsdp")
    admit_other_place(saved_place, rank_and_world(), "fsdp")
    saved_rank, _ = saved_place
    if saved_rank == dist.get_rank():
        return snapshot
    adopted = dict(drop_arrays(snapshot)) if "residuals" in snapshot else {}
    if isinstance(replicas, ReplicaGroup):
        replicas = replicas.group
    has_same_shard = replicas is not None and saved_rank in dist.get_process_group_ranks(replicas)
    if has_same_shard and "shards" in snapshot:
        adopted["shards"] = snapshot["shards"]
    return adopted
