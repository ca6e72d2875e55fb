"""Calls a function at every rank of a testbed. Ranks are forks, so that they need not import torch again."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection, wait

import torch
import torch._dynamo  # optimizers and DDP import it, which takes seconds
import torch.distributed as dist

from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import Profile

_FORK = multiprocessing.get_context("fork")
_PR_SET_PDEATHSIG = 1
_TIMEOUT = timedelta(minutes=15)


def run[T](function: Callable[..., T], world: int, profile: Profile, *args: object) -> list[T]:
    """Returns ``function(rank, world, *args)`` of each rank of a gloo group with such links."""

    def in_group(rank: int, bed: Testbed) -> T:
        dist.init_process_group("gloo", f"file://{folder}/store", _TIMEOUT, world, rank)
        return function(rank, world, *args)

    with tempfile.TemporaryDirectory() as folder:
        return run_nodes(in_group, world, profile)


def run_nodes[T](function: Callable[[int, Testbed], T], world: int, profile: Profile) -> list[T]:
    """Returns ``function(rank, bed)`` of each node, which has torchrun's environment but no group."""
    all_done = _FORK.Barrier(world)

    def at_node(rank: int) -> T:
        bed.move_into(rank)
        os.environ.update(
            RANK=str(rank),
            WORLD_SIZE=str(world),
            LOCAL_RANK="0",
            LOCAL_WORLD_SIZE="1",
            MASTER_ADDR=bed.address(0),
            NODE_ADDR=bed.address(rank),
            MASTER_PORT=str(bed.port),
            GLOO_SOCKET_IFNAME=bed.device,
        )
        torch.set_num_threads(1)
        torch.manual_seed(0)
        result = function(rank, bed)
        all_done.wait()  # its last message may still be on its way
        return result

    with Testbed.of(world, profile) as bed:
        return side_by_side([partial(at_node, rank) for rank in range(world)])


def side_by_side[T](jobs: Sequence[Callable[[], T]]) -> list[T]:
    """Returns the results of ``jobs``, each from a process of its own. RuntimeError if one fails."""
    processes = {}
    try:
        for job in jobs:
            reader, writer = _FORK.Pipe(duplex=False)
            process = _FORK.Process(target=_send_result, args=(job, writer))
            process.start()
            writer.close()
            processes[reader] = process
        results = {}
        while len(results) < len(jobs):
            for reader in wait(processes.keys() - results.keys()):
                results[reader] = reader.recv()
        return [results[reader] for reader in processes]
    except EOFError:
        raise RuntimeError("a process has failed; its error is printed above") from None
    finally:
        for process in processes.values():
            process.kill()
            process.join()


def _send_result(job: Callable[[], object], writer: Connection) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    writer.send(job())
