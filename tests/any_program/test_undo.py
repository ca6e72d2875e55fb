"""The rules of `compress_all` may end while calls are running, and while other threads make small ones."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

from dance.distributed.groups.torch_internals import get_store
from dance.integrations import compress_all
from dance.integrations.any_program import agreement

pytestmark = pytest.mark.slow

NUMEL = 1 << 15  # large enough to be compressed
NUM_CALLS = 500


def start_broadcast(value):
    tensor = torch.full((NUMEL,), float(value if dist.get_rank() == 0 else -1))
    return tensor, dist.broadcast(tensor, 0, async_op=True)


def start_late_broadcast(rank):
    """Returns a tensor that will become 7, although at rank 1 the rules have ended before rank 0 sends."""
    if rank == 0:
        get_store().wait(["undone"])
        time.sleep(0.2)
    with compress_all(sums="none", always=True):
        tensor, _ = start_broadcast(7)
    get_store().set("undone", "1")
    return tensor


def the_ranks_still_compare_their_rules(rank):
    """An uncompressed asynchronous call, as in DDP's constructor, does not wait for the comparison."""
    for step in range(NUM_CALLS):
        with compress_all(sums="none", copies="none"):
            tensor, work = start_broadcast(step)
            work.wait()
        dist.barrier()
        with compress_all(sums="none"):
            dist.barrier()
        assert (tensor == step).all()


def a_compressed_call_is_running(rank):
    for step in range(NUM_CALLS):
        with compress_all(sums="none", always=True):
            tensor, work = start_broadcast(step)
            time.sleep(step % 10 * 1e-4)  # the rules end at another point of each call
        work.wait()
        assert (tensor == step).all()


def a_thread_of_the_program_communicates(rank):
    def sum_steps():
        totals = torch.arange(NUM_CALLS).float()
        for total in totals:
            dist.all_reduce(total)
        return totals

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(sum_steps)
        while not future.done():
            with compress_all(sums="none"):
                time.sleep(1e-4)
            time.sleep(1e-4)
    assert torch.equal(future.result(), 2.0 * torch.arange(NUM_CALLS))


def a_later_barrier_waits_for_compressed_calls(rank):
    with compress_all(sums="none", always=True):
        calls = [start_broadcast(step) for step in range(NUM_CALLS)]
    dist.barrier()
    last_tensor, _ = calls[-1]
    assert (last_tensor == NUM_CALLS - 1).all()


def the_end_of_the_group_waits_for_compressed_calls(rank):
    tensor = start_late_broadcast(rank)
    dist.destroy_process_group()
    assert (tensor == 7).all()


def a_rank_with_ended_rules_works_with_one_that_never_had_any(rank):
    if rank == 0:
        compress_all(sums="none", pairs="int8").undo()
    expected = torch.linspace(1, 2, NUMEL)
    tensor = expected * (rank == 0)
    if rank == 0:
        dist.send(tensor, 1)
    else:
        dist.recv(tensor, 0)
    dist.all_reduce(tensor)
    assert torch.equal(tensor, 2 * expected)


def a_rank_with_ended_rules_is_named_by_one_that_has_rules(rank):
    agreement._ANNOUNCE_S = 0.1
    compress_all(sums="none").undo()
    with compress_all(sums="none") if rank == 0 else nullcontext():
        group = dist.new_group()
        dist.barrier()
        if rank == 0:
            with pytest.raises(ValueError, match="rank 1 has no rules"):
                dist.broadcast(torch.ones(NUMEL), 0, group)
        dist.barrier()


@pytest.mark.processes
@pytest.mark.parametrize(
    "scenario",
    [
        the_ranks_still_compare_their_rules,
        a_compressed_call_is_running,
        a_thread_of_the_program_communicates,
        a_later_barrier_waits_for_compressed_calls,
        the_end_of_the_group_waits_for_compressed_calls,
        a_rank_with_ended_rules_works_with_one_that_never_had_any,
        a_rank_with_ended_rules_is_named_by_one_that_has_rules,
    ],
)
def test_rules_end(scenario):
    run_ranks(scenario, 2)
