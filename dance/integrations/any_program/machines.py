"""Finds the ranks that share this rank's machine, from the launcher's variables and without a message."""

from __future__ import annotations

import os
from collections.abc import Sequence

import torch.distributed as dist

from dance.base import slurm
from dance.distributed.groups.lifetime import is_interruptible


def find_local_peers(group: dist.ProcessGroup) -> frozenset[int]:
    """Returns the group ranks on this machine, with this rank; none unless the job spans machines."""
    # An interruptible group is formed anew when nodes leave or join, so its ranks are not the launcher's.
    if is_interruptible(group):
        return frozenset()
    machine = _find_machine_ranks()
    if len(machine) >= dist.get_world_size():
        return frozenset()
    members = dist.get_process_group_ranks(group)
    return frozenset(peer for peer, global_rank in enumerate(members) if global_rank in machine)


def _find_machine_ranks() -> Sequence[int]:
    """Returns the global ranks on this machine; all ranks if the launcher does not tell."""
    rank = dist.get_rank()
    task = slurm.find_task(dist.get_world_size())
    if task is not None and task.rank == rank:
        return task.machine_ranks
    size = os.environ.get("LOCAL_WORLD_SIZE")  # set by torchrun
    if not size:
        size = os.environ.get("LOCAL_SIZE")  # set by DeepSpeed
    if not size:
        slurm.warn_of_unknown_machines()
        return range(dist.get_world_size())
    first_rank = rank - int(os.environ.get("LOCAL_RANK", rank % int(size)))
    return range(first_rank, first_rank + int(size))
