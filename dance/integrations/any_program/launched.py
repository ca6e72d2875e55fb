"""Applies the rules of `dance run` in a process of its command; `dance.base.startup` calls `install`."""

from __future__ import annotations

import multiprocessing.util
import os
import sys
import warnings
from contextlib import suppress

import torch.distributed as dist

from dance.base import slurm
from dance.distributed.groups.torch_internals import after_new_group
from dance.integrations.any_program.compression import Compression, compress_all


def install(*, sums: str, pairs: str, copies: str, always: bool, notice: str | None) -> None:
    """Calls `compress_all`, and prints its summary at exit if this process becomes a rank.

    ``notice`` is a file whose text `dance run` prints at its end if no process became a rank and deleted it.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the command has warned once, and the summary says the rest
        compression = compress_all(sums=sums, pairs=pairs, copies=copies, always=always)
    rank_pids = set()  # forked children inherit all of this

    def become_rank(group: dist.ProcessGroup) -> None:
        """Arranges for the summary when this process makes its default group, which is its first."""
        # While the default group is being made, torch does not count as initialized yet.
        if os.getpid() in rank_pids or dist.is_initialized():
            return
        rank_pids.add(os.getpid())
        if notice is not None:
            with suppress(OSError):
                os.unlink(notice)
        rank = group.rank()
        if slurm.get_local_rank(rank, group.size()) == 0 or rank == 0:  # one summary per machine
            # Unlike atexit, this also runs in the children that multiprocessing has forked.
            multiprocessing.util.Finalize(None, _print_summary, (compression, rank), exitpriority=0)

    after_new_group(become_rank)


def _print_summary(compression: Compression, rank: int) -> None:
    """Prints the summary to stderr, after all that the program has printed."""
    with suppress(OSError, ValueError):  # the program may have closed it
        sys.stdout.flush()
    sys.stderr.write(f"dance: rank {rank} {compression.summary()}\n")
    sys.stderr.flush()
