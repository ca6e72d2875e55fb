"""Runs a function in real processes joined by a gloo process group."""

from __future__ import annotations

import faulthandler
import gc
import multiprocessing
import os
import pickle
import signal
import subprocess
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

# The tests alone keep about two processes for each core runnable. Other work slows them in proportion.
_SLOWDOWN = max(1, round(os.getloadavg()[0] / (2 * (os.cpu_count() or 1))))
# Only a test that hangs takes so long. Set the variable for a debugger.
HANGS_S = float(os.environ.get("DANCE_HANGS_S", 180 * _SLOWDOWN))
SEED = 7_405_318_926_104  # of torch, unless a test sets one; dance would warn of a short one at several sites
_DUMP_S = 30.0  # for hanging ranks to write their stacks; a frozen one never does
# Imported once for all ranks. DistributedDataParallel and optimizers import torch._dynamo: 2 s a process.
_PRELOADED = ["pytest", "torch._dynamo", "dance.ddp", "dance.elastic", "dance.gossip", "dance.local_sgd"]
_PRELOADED += ["dance.gan.attached", "dance.synchronous", "dance.fsdp", "dance.integrations", "filelock"]
_PRELOADED += ["torch.distributed.checkpoint.state_dict"]
multiprocessing.set_forkserver_preload(_PRELOADED)

unmarked = ""
"""The running test, if it lacks the marker `processes`; conftest.py sets it."""


def wait_for(happened: Callable[[], bool], *processes: subprocess.Popen[Any]) -> None:
    """Until it has happened, or one of the processes that shall bring it about has ended."""
    deadline_s = time.monotonic() + HANGS_S
    while not happened() and all(process.poll() is None for process in processes):
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def impatient_group(seconds: float, warm_up: Callable[[Any], object] = lambda group: None) -> Any:
    """A group of all ranks that times out after ``seconds``, except for connecting and ``warm_up``."""
    import torch
    import torch.distributed as dist

    group = dist.new_group(timeout=timedelta(seconds=HANGS_S))
    warm_up(group)
    dist.barrier(group)
    group._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=seconds))
    return group


def forkserver() -> ForkServerContext:
    """The context of all processes of tests, which are forked from one that has imported torch."""
    assert not unmarked, f"{unmarked} starts processes: give it @pytest.mark.processes"
    context = multiprocessing.get_context("forkserver")
    assert isinstance(context, ForkServerContext)
    return context


def prepare(stacks: Path | None = None) -> None:
    """Begins a forked process: one thread, `SEED`, and stacks in a file or stderr at a crash and SIGUSR1."""
    import torch

    gc.freeze()  # a collection would copy every page of the fork server
    torch.set_num_threads(1)
    torch.default_generator.manual_seed(SEED)
    file = 2 if stacks is None else os.open(stacks, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    faulthandler.enable(file)
    faulthandler.register(signal.SIGUSR1, file)


def dump_stacks(processes: Sequence[Any]) -> None:
    """Makes the living ones of processes that have called `prepare` write their stacks."""
    for process in processes:
        if process.is_alive():
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGUSR1)
            time.sleep(0.5)


def run_ranks(function: Callable[..., Any], world_size: int, *args: Any) -> list[Any]:
    """Returns what ``function(rank, *args)`` returns at each rank; it must be importable by name.

    An exception or a crash at any rank fails the test at once, with that rank's traceback. After HANGS_S it
    fails with the stacks of all ranks.
    """
    context = forkserver()
    workers, pipes = [], []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        try:
            for rank in range(world_size):
                here, there = context.Pipe(duplex=False)
                worker = context.Process(target=_work, args=(function, rank, world_size, folder, there, args))
                worker.start()
                there.close()
                workers.append(worker)
                pipes.append(here)
            answers = _answers(workers, pipes, folder)
            for worker in workers:
                worker.join(HANGS_S)
        finally:
            for worker, pipe in zip(workers, pipes, strict=True):
                worker.kill()
                worker.join()
                pipe.close()
    return answers


def _answers(workers: Sequence[Any], pipes: Sequence[Connection], folder: Path) -> list[Any]:
    def stacks(*ranks: int) -> str:
        paths = {rank: folder / f"stacks-{rank}" for rank in ranks}
        return "".join(f"\nrank {rank}:\n{path.read_text()}" for rank, path in paths.items() if path.exists())

    answers: dict[int, Any] = {}
    deadline_s = time.monotonic() + HANGS_S
    while silent := [rank for rank in range(len(workers)) if rank not in answers]:
        handles = [each for rank in silent for each in (pipes[rank], workers[rank].sentinel)]
        if not (ready := wait(handles, deadline_s - time.monotonic())):
            dump_stacks(workers)
            end_s = time.monotonic() + _DUMP_S
            while not all("in _work" in stacks(rank) for rank in silent) and time.monotonic() < end_s:
                time.sleep(0.05)
            raise AssertionError(f"no answer from ranks {silent} in {HANGS_S:g} s{stacks(*silent)}")
        errors = []
        for rank in (rank for rank in silent if {pipes[rank], workers[rank].sentinel} & {*ready}):
            with suppress(EOFError, OSError):
                if pipes[rank].poll():
                    answers[rank], error = pickle.loads(pipes[rank].recv_bytes())
                    errors += [f"rank {rank}:\n{error}"] if error else []
            if rank not in answers:  # a crash is the cause of its peers' errors
                workers[rank].join(HANGS_S)
                raise AssertionError(
                    f"rank {rank} ended with exit code {workers[rank].exitcode}{stacks(rank)}"
                )
        assert not errors, "\n".join(errors)
    return [answers[rank] for rank in range(len(workers))]


def run_once(function: Callable[[int, int], Any], world_size: int) -> list[Any]:
    """What ``function(rank, world_size)`` returned at each rank, of one run for all tests that ask.

    Processes are dear to start. A failure fails each of these tests, without running it again.
    """
    answers = _ran(function, world_size)
    if isinstance(answers, AssertionError):
        raise answers
    return answers


@cache
def _ran(function: Callable[[int, int], Any], world_size: int) -> list[Any] | AssertionError:
    try:
        return run_ranks(function, world_size, world_size)
    except AssertionError as error:
        return error


def _share_one_core(*, is_fastest: bool) -> None:
    """The other ranks then run almost only while the fastest one waits, which exposes races between them."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    if not is_fastest:
        os.nice(19)


def _work(
    function: Callable[..., Any], rank: int, world_size: int, folder: Path, pipe: Connection, args: Any
) -> None:
    import torch.distributed as dist

    import dance

    try:
        prepare(folder / f"stacks-{rank}")
        if "DANCE_FASTEST_RANK" in os.environ:
            _share_one_core(is_fastest=rank == int(os.environ["DANCE_FASTEST_RANK"]) % world_size)
        dance.set_num_threads(1)
        dist.init_process_group(
            "gloo",
            init_method=f"file://{folder}/store",
            rank=rank,
            world_size=world_size,
            timeout=timedelta(seconds=2 * HANGS_S),
        )
        # A rank that ended at once would fail a peer which has yet to see that they are connected.
        store = dist.FileStore(str(folder / "connected"))
        store.set(str(rank), "")
        store.wait([str(peer) for peer in range(world_size)], timedelta(seconds=2 * HANGS_S))
        # By value: torch would share the memory of tensors, which ends with this process.
        pipe.send_bytes(pickle.dumps((function(rank, *args), None)))
    except BaseException:
        pipe.send_bytes(pickle.dumps((None, traceback.format_exc())))
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


def list_descendants(pid: int) -> list[int]:
    """The children of a process, their children, and so on."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for file in files for child in file.read_text().split()]
    return [*children, *(later for child in children for later in list_descendants(child))]
