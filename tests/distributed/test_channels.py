"""`Channels` between one node and many: order, threads, measurements, Ctrl-C and lost peers."""

from __future__ import annotations

import os
import random
import signal
import threading
from datetime import timedelta
from queue import SimpleQueue

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

from dance.distributed.exchange import Channels, Meters
from dance.distributed.groups.lifetime import interrupt
from dance.distributed.members.watch import Watch
from dance.errors import PeerError

pytestmark = pytest.mark.processes

NODES = range(6)  # more links than threads that time them
SITES = NODES[1:]


def open_star(rank, meters):
    return Channels(dist.new_group(), NODES, [0] if rank else SITES, meters)


def make_message(site, num_bytes):
    return bytearray(random.Random(site + num_bytes).randbytes(num_bytes))


def check_order(rank, channels):
    """More messages than posted receives, on both sides of their capacity, and in reused memory."""
    sizes = [5000, 1 << 18, (1 << 18) + 1, 1, 700_000, 100, 2_000_000, 9, 3000, 8, 7, 2000]
    for size in sizes:
        if rank:
            channels.send({0: make_message(rank, size)})
            continue
        pending_sites = list(SITES)
        while pending_sites:
            for site in channels.wait_for_any(pending_sites):
                assert channels.receive(site) == make_message(site, size)
                pending_sites.remove(site)
    assert rank or not channels.wait_for_any(SITES, deadline_s=0.0)


def echo_until_measured(rank, channels, meters):
    are_measured = torch.tensor(0)
    while not are_measured:
        if rank:
            channels.send({0: make_message(rank, 4000)})
            assert channels.receive(0) == make_message(rank, 4000)
        else:
            channels.send({site: bytearray(channels.receive(site)) for site in SITES})
        links = [(0, rank)] if rank else [(site, 0) for site in SITES]
        are_measured.fill_(all(link in meters and meters[link].rate_mbps for link in links))
        dist.all_reduce(are_measured, dist.ReduceOp.MIN)


def check_lost_site(rank, channels):
    if rank == 2:
        channels.close()
    if rank == 0:
        assert channels.wait_for_any(SITES) == [2]
        with pytest.raises(PeerError, match="node 2"):
            channels.receive(2)


def use_star(rank):
    meters = Meters()
    earlier_threads = set(threading.enumerate())
    channels = open_star(rank, meters)
    check_order(rank, channels)
    dist.barrier()
    echo_until_measured(rank, channels, meters)
    num_threads = len(set(threading.enumerate()) - earlier_threads)
    check_lost_site(rank, channels)
    dist.barrier()
    channels.close()
    return num_threads


def test_the_centre_of_a_star_serves_and_measures_all_links_with_the_threads_of_one():
    assert len(set(run_ranks(use_star, len(NODES)))) == 1


def receive_until_ctrl_c(channels):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Timer(0.25, os.kill, (os.getpid(), signal.SIGINT)).start()
    channels.receive(1)


def interrupt_a_wait(rank):
    channels = Channels(dist.new_group(), (0, 1), [1 - rank], Meters())
    if rank == 0:
        with pytest.raises(KeyboardInterrupt):
            receive_until_ctrl_c(channels)
    dist.barrier()
    channels.send({1 - rank: make_message(rank, 100)})
    assert channels.receive(1 - rank) == make_message(1 - rank, 100)
    dist.barrier()
    channels.close()


def test_ctrl_c_ends_a_wait_and_loses_no_message():
    run_ranks(interrupt_a_wait, 2)


def watch_members(rank, folder):
    store = dist.FileStore(str(folder / "store"))
    group = dist.ProcessGroupGloo(store, rank, len(NODES), timedelta(minutes=5))
    if rank:
        dist.barrier()
        if rank == 4:
            interrupt(group)
        dist.barrier()
        return
    ended_nodes = SimpleQueue()
    earlier_threads = set(threading.enumerate())
    watch = Watch(group, dist.HashStore(), NODES, rank, ended_nodes.put)
    assert len(set(threading.enumerate()) - earlier_threads) == 1
    dist.barrier()
    assert ended_nodes.get() == 4
    watch.close()
    assert ended_nodes.empty()
    dist.barrier()


def test_one_thread_notices_which_of_many_members_has_ended(tmp_path):
    run_ranks(watch_members, len(NODES), tmp_path)
