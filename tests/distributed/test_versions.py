"""Ranks with different versions of dance are told so before anything else."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

import dance
import dance.distributed as dd
from dance.distributed.groups.lifetime import interrupt
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes


def start_methods(rank: int) -> None:
    message = f"different versions of dance: {dance.__version__} at rank 0, 9.9 at rank 1; upgrade"
    model = torch.nn.Linear(3, 3)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 3))
    group = dist.new_group()
    with pytest.MonkeyPatch.context() as patched:
        if rank == 1:
            patched.setattr(dance, "__version__", "9.9")
        for start in (
            lambda: dance.ddp.attach(ddp, "int8"),
            lambda: LocalSGD(model, every=2 + rank),
            lambda: dance.ChocoGossip(model, dance.topology.complete(2), "sign"),
        ):
            with pytest.raises(ValueError, match=message):
                start()

        # A plain collective tells the rank that comes second.
        work = dd.all_reduce(torch.ones(3), group=group, codec="none", async_op=True) if rank == 0 else None
        dist.barrier()
        if work is not None:
            work.wait()
            return
        with pytest.raises(ValueError, match=message):
            dd.all_reduce(torch.ones(3), group=group, codec="none")
    dd.all_reduce(torch.ones(3), group=group, codec="none")


def test_both_versions_are_named() -> None:
    run_ranks(start_methods, 2)


def reduce_with_unequal_versions(rank: int, codec: str) -> None:
    group = dist.new_group()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(dance, "__version__", f"9.{rank}")
        with pytest.raises(ValueError, match=f"9.{1 - rank} at rank {1 - rank}"):
            dd.all_reduce(torch.ones(1 << 16), group=group, codec=codec)
    interrupt(group)  # as the end of the process would


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_the_rank_that_comes_first_learns_why_its_peer_has_ended(codec: str) -> None:
    run_ranks(reduce_with_unequal_versions, 2, codec)
