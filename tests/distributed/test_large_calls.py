"""Large calls go in windows or slices: their results are right, and their memory is bounded."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, forkserver, prepare, run_ranks

import dance.distributed as dd
from dance import plan
from dance.distributed.engine import execution
from dance.distributed.members import Members
from dance.distributed.transports import sliced
from dance.distributed.transports.gloo import gather, schedule
from dance.distributed.transports.gloo.call import WireCall
from dance.errors import NonFiniteError, PeerError

pytestmark = pytest.mark.processes
NUMEL = 9000


def make_input(rank, numel):
    """Small integers, whose sums are exact in any order and in bfloat16."""
    return torch.randint(-40, 40, (numel,), generator=torch.Generator().manual_seed(rank)).float()


def check_in_small_windows(rank, world, sites, codec):
    plan.CHUNK_NUMEL = gather.CHUNK_NUMEL = 512
    gather.WINDOW_NBYTES = schedule.WINDOW_NBYTES = 10_000
    sliced.SLICE_NUMEL = execution._MAX_COPY_NUMEL = 4096
    options = {"codec": codec, "group": sites, "min_bytes": 0}
    inputs = torch.stack([make_input(peer, NUMEL) for peer in range(world)])

    strided = inputs.T.contiguous()[:, rank]
    dd.all_reduce(strided, **options)
    assert torch.equal(strided, inputs.sum(0))
    shard = torch.empty(NUMEL // world)
    dd.reduce_scatter_tensor(shard, inputs[rank], **options)
    assert torch.equal(shard, inputs.sum(0).chunk(world)[rank])
    gathered = [torch.empty(NUMEL) for _ in range(world)]
    dd.all_gather(gathered, inputs[rank], **options)
    assert torch.equal(torch.stack(gathered), inputs)
    copy = inputs[rank].clone()
    dd.broadcast(copy, src=1, **options)
    assert torch.equal(copy, inputs[1])
    if codec == "lossless":
        for numel in (100, NUMEL):
            ones = torch.ones(1).expand(numel) if rank == 1 else torch.zeros(numel)  # writing to it raises
            dd.broadcast(ones, src=1, **options)
            assert ones.eq(1.0).all()

    sizes = torch.tensor([[10, 8000, 990], [9000, 0, 0], [100, 1, 8899]])  # from a row to a column
    splits = sizes[:, rank].tolist(), sizes[rank].tolist()
    expected = torch.cat([inputs[peer].split(sizes[peer].tolist())[rank] for peer in range(world)])
    traded = torch.empty_like(expected)
    dd.all_to_all_single(traded, inputs[rank], *splits, codec=codec)
    assert torch.equal(traded, expected)

    if codec != "lossless":
        inputs[0, 8000] = torch.inf
        with pytest.raises(NonFiniteError):  # also at rank 2, whose part ends in the first window
            dd.all_to_all_single(traded, inputs[rank], *splits, codec=codec)
        inputs[0, 8000], inputs[0, 0] = 0.0, torch.inf
        total = inputs[rank].clone()
        with pytest.raises(NonFiniteError):
            dd.all_reduce(total, **options)
        assert torch.equal(total[1:], inputs.sum(0)[1:])


@pytest.mark.parametrize("codec", ["bf16", "lossless"])
@pytest.mark.parametrize("sites", [None, [[0, 1], [2]]])
def test_windows_and_slices_give_the_whole_result(sites, codec):
    run_ranks(check_in_small_windows, 3, 3, sites, codec)


def lose_a_node_between_windows(node, port, collective):
    prepare()
    plan.CHUNK_NUMEL = gather.CHUNK_NUMEL = 512
    gather.WINDOW_NBYTES = schedule.WINDOW_NBYTES = 10_000
    if node == 2:
        WireCall.next_window = lambda call: os.kill(os.getpid(), signal.SIGKILL)

    def add_up(group):
        values = make_input(node, NUMEL)
        if collective == "all_reduce":
            dd.all_reduce(values, group=group, codec="bf16", min_bytes=0)
            return values
        rows = torch.empty(group.size(), NUMEL)
        dd.all_gather_into_tensor(rows, values, group=group, codec="bf16", min_bytes=0)
        return rows.sum(0)

    members = Members(dist.TCPStore("127.0.0.1", port), node, range(3), timeout_s=30.0)
    group = members.regroup().process_group
    with pytest.raises(PeerError):
        add_up(group)
    total = add_up(members.regroup().process_group)
    assert torch.equal(total, make_input(0, NUMEL) + make_input(1, NUMEL))
    members.close()


@pytest.mark.slow
@pytest.mark.parametrize("collective", ["all_reduce", "all_gather"])
def test_survivors_repeat_a_call_in_which_a_node_was_killed(collective):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)
    processes = []
    for node in range(3):
        arguments = (node, store.port, collective)
        processes.append(
            forkserver().Process(target=lose_a_node_between_windows, args=arguments, daemon=True)
        )
        processes[-1].start()
    for process in processes:
        process.join(HANGS_S)
    assert [process.exitcode for process in processes] == [0, 0, -signal.SIGKILL]


def read_megabytes(field):
    return int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / 1e6


def measure_extra_memory(rank, world, sites):
    options = {"codec": "lossless", "group": sites}
    wide = torch.randn(1_000_000).repeat(48)
    shards = [shard.clone() for shard in wide.chunk(world)]
    dd.all_reduce(wide[:100_000], **options)
    before = read_megabytes("VmRSS")
    dd.all_reduce(wide, dist.ReduceOp.AVG, **options)
    dd.all_reduce_coalesced(shards, **options)
    dd.broadcast(wide, src=0, **options)
    dd.reduce_scatter_tensor(shards[0], wide, **options)
    dd.all_gather(shards, wide.chunk(world)[0], **options)
    if world == 2:
        dd.all_to_all_single(shards[0], shards[1], **options)
    return read_megabytes("VmHWM") - before


@pytest.mark.slow
@pytest.mark.parametrize(("world", "sites"), [(2, None), (3, None), (4, [[0, 1], [2, 3]])])
@pytest.mark.sampled(1)
def test_a_call_on_192_mb_takes_at_most_128_mb(world, sites):
    assert max(run_ranks(measure_extra_memory, world, world, sites)) <= 128
