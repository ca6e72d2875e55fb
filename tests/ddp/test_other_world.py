"""Two ranks load the snapshots of single ranks of a run of three."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from ddp_terms import Terms, backward, coefficients, wrap
from processes import run_ranks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import dance
from dance.base import other_world

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.released]


def save_and_shrink(rank):
    ddp = wrap(Terms())
    state = dance.ddp.attach(ddp, "int8", min_bytes=0)
    backward(ddp, coefficients(rank, 0))
    return state.full_state_dict()["ranks"], dist.new_group([0, 1])


def load_in_both_ways(rank, before_attach):
    snapshots, pair = save_and_shrink(rank)
    if rank == 2:
        return
    for from_rank_0 in (False, True, False):
        ddp = wrap(Terms(), process_group=pair)
        state = dance.ddp.CompressionState("int8") if before_attach else dance.ddp.attach(ddp, "int8")
        refusal = pytest.raises(ValueError, match=f"of rank {rank} of 3.*dance.ddp.reshard")
        with nullcontext() if from_rank_0 else refusal:
            state.load_state_dict(snapshots[0 if from_rank_0 else rank])
            if before_attach:
                dance.ddp.attach(ddp, state=state)
        assert state.step == int(from_rank_0 or before_attach)


@pytest.mark.parametrize("before_attach", [False, True])
def test_all_ranks_refuse_separate_files_and_accept_that_of_rank_0(before_attach):
    run_ranks(load_in_both_ways, 3, before_attach)


def load_in_turn(rank):
    snapshots, pair = save_and_shrink(rank)
    if rank == 2:
        return
    ddp = wrap(Terms(), process_group=pair)
    state = dance.ddp.attach(ddp, "int8")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(other_world, "WAIT_S", 0.1)
        for turn in range(2):
            if turn == rank:
                state.load_state_dict(snapshots[0])
            dist.barrier(pair)
    assert state.step == 1


def test_ranks_may_load_one_after_the_other():
    run_ranks(load_in_turn, 3)


def resume_fsdp(rank, folder):
    model = fully_shard(nn.Linear(128, 192), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    state = dance.fsdp.attach(model, codec="int8")
    if dist.get_world_size() == 2:
        with pytest.raises(ValueError, match=f"of rank {rank} of 3"):
            state.load_state_dict(torch.load(folder / f"3-{rank}"))
        state.load_state_dict(torch.load(folder / "3-0"))
    model(torch.randn(4, 128)).sum().backward()
    torch.save(state.state_dict(), folder / f"{dist.get_world_size()}-{rank}")


def test_the_ranks_of_fsdp_decide_alike_too(tmp_path):
    for world in (3, 2):
        run_ranks(resume_fsdp, world, tmp_path)
