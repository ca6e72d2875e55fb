"""Connects the ranks that torchrun, srun or `dance join` has started."""

from __future__ import annotations

import os
import warnings

import torch.distributed as dist

from dance.base import slurm
from dance.distributed.members import Members
from dance.gan.attached.base.role import LOG, MAIN_RANK
from dance.gan.attached.cluster.groups import init_default_group, init_members
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles


def connect_from_environment(checkpoints: str | os.PathLike[str] | None = None) -> Members | None:
    """Connects to the ranks that a launcher has named in the environment, unless the script has done so.

    Tasks of srun that could be a sweep connect if the folder ``checkpoints`` shows that they were one run.

    Returns:
        The members of a fault-tolerant run, or None if this process uses the default group or runs alone.
    """
    if dist.is_initialized():
        return None
    if _resumes_joint_run(checkpoints):
        LOG.warning(
            f"dance.gan: the tasks of srun train together, as they did for the checkpoints in {checkpoints}; "
            "set WORLD_SIZE to their number to confirm that, or WORLD_SIZE=1 to keep them apart"
        )
        slurm.export_torchrun_variables()
    slurm.export_unless_sweep()
    if int(os.environ.get("WORLD_SIZE", "1")) <= 1:
        if slurm.count_idle_tasks():
            warnings.warn(f"attach: {slurm.TRAINS_ALONE}", stacklevel=3)
        elif slurm.may_be_sweep():
            warnings.warn(f"attach: {slurm.TASKS_TRAIN_APART}", stacklevel=3)
        return None
    if dist.is_torchelastic_launched():  # torchrun ends all ranks when one fails
        init_default_group()
        return None
    return init_members()


def _resumes_joint_run(checkpoints: str | os.PathLike[str] | None) -> bool:
    """Returns whether tasks that MASTER_ADDR has joined, as it did in version 0.6, resume their run."""
    if checkpoints is None or not slurm.may_be_sweep() or "MASTER_ADDR" not in os.environ:
        return False
    return CheckpointFiles(checkpoints, MAIN_RANK).has_several_ranks()
