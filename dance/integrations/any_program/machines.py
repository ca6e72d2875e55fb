"""Finds the ranks that share this rank's machine, from the launcher's variables and without a message."""

from __future__ import annotations

import os

import torch.distributed as dist

from dance.distributed.lifetime import is_interruptible


def find_local_peers(group: dist.ProcessGroup) -> frozenset[int]:
    """Returns the group ranks on this machine, with this rank; none unless the job spans machines."""
    local_world = _local_world_size()
    # An interruptible group is formed anew when nodes leave or join, so its ranks are not the launcher's.
    if local_world >= dist.get_world_size() or is_interruptible(group):
        return frozenset()
    rank = dist.get_rank()
    first_rank = rank - int(os.environ.get("LOCAL_RANK", rank % local_world))
    machine = range(first_rank, first_rank + local_world)
    members = dist.get_process_group_ranks(group)
    return frozenset(peer for peer, global_rank in enumerate(members) if global_rank in machine)


def _local_world_size() -> int:
    """Returns the number of ranks on this machine; all ranks if the launcher does not tell."""
    size = os.environ.get("LOCAL_WORLD_SIZE")  # set by torchrun
    if not size:
        size = os.environ.get("LOCAL_SIZE")  # set by DeepSpeed
    return int(size) if size else dist.get_world_size()
