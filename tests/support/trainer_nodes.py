"""Nodes that run a trainer's script as a user starts them: with variables alone, and each at its own time."""

from __future__ import annotations

import faulthandler
import multiprocessing
import os
import pickle
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from processes import HANGS_S, wait_for
from trainers import in_host


def direct(scenario: Callable[..., Any], *args: Any) -> Any:
    """Returns ``scenario(launcher, *args)``, which runs in an empty folder and starts the nodes."""
    return in_host(_direct, scenario, args)


def _direct(scenario: Callable[..., Any], args: Any) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        launcher = Launcher()
        try:
            return scenario(launcher, *args)
        finally:
            launcher.close()
            os.chdir("/")


class Launcher:
    """Forks nodes, and a store that outlives them.

    Attributes:
        is_torchrun: Whether the store is announced as torchrun and `dance join` do it.
    """

    def __init__(self) -> None:
        self.is_torchrun = False
        self._context = multiprocessing.get_context("fork")
        self._processes: list[Any] = []
        self._nodes: dict[int, Any] = {}
        self.renew_store()

    def renew_store(self) -> None:
        here, there = self._context.Pipe()
        self._store = self._fork(_serve, there)
        self._port = here.recv()

    def kill_store(self) -> None:
        self._store.kill()
        self._store.join()

    def start(self, script: Callable[..., Any], nodes: Any, world: int, **options: Any) -> None:
        """Calls ``script(node, **options)`` in a new process for each of the ``nodes``."""
        for node in nodes:
            self._start_rank(script, node, {"WORLD_SIZE": world}, options)

    def start_machines(self, script: Callable[..., Any], machines: Any, sizes: Any, **options: Any) -> None:
        """Calls ``script(rank, **options)`` at all ranks of some ``machines``, which have ``sizes``."""
        for machine in machines:
            place = {"WORLD_SIZE": sum(sizes), "GROUP_WORLD_SIZE": len(sizes)}
            place |= {"GROUP_RANK": machine, "LOCAL_WORLD_SIZE": sizes[machine]}
            for index in range(sizes[machine]):
                self._start_rank(script, sum(sizes[:machine]) + index, place | {"LOCAL_RANK": index}, options)

    def _start_rank(self, script: Callable[..., Any], rank: int, place: Any, options: Any) -> None:
        variables = {"RANK": rank, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": self._port, **place}
        variables["OMP_NUM_THREADS"] = 1
        if self.is_torchrun:
            variables |= {"TORCHELASTIC_USE_AGENT_STORE": True, "TORCHELASTIC_RESTART_COUNT": 0}
        Path(f"found{rank}").unlink(missing_ok=True)
        self._nodes[rank] = self._fork(_run, script, rank, variables, options)

    def join(self, *nodes: int) -> list[Any]:
        """Returns what the nodes have returned; None for one that was killed."""
        processes = [self._nodes[node] for node in nodes]
        wait_for(lambda: self._has_failure() or not any(each.is_alive() for each in processes))
        logs = "\n".join(f"{log}:\n{log.read_text()[-4000:]}" for log in sorted(Path().glob("log*")))
        assert not self._has_failure(), logs
        paths = [Path(f"found{node}") for node in nodes]
        return [pickle.loads(path.read_bytes()) if path.exists() else None for path in paths]

    def signal(self, which: int, node: int) -> None:
        os.kill(self._nodes[node].pid, which)

    def wait_for_file(self, name: str) -> None:
        wait_for(lambda: Path(name).exists() or self._has_failure())
        self.join()

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()

    def _has_failure(self) -> bool:
        return any(process.exitcode == 1 for process in self._processes)

    def _fork(self, target: Callable[..., Any], *args: Any) -> Any:
        process = self._context.Process(target=target, args=args)
        process.start()
        self._processes.append(process)
        return process


def run_machines(launcher: Launcher, script: Callable[..., Any], sizes: Any, options: Any) -> list[Any]:
    """A scenario without faults. Returns the result of each rank."""
    launcher.start_machines(script, range(len(sizes)), sizes, **options)
    return launcher.join(*range(sum(sizes)))


def _serve(pipe: Any) -> None:
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    pipe.send(store.port)
    multiprocessing.parent_process().join()


def _run(script: Callable[..., Any], node: int, variables: dict[str, Any], options: dict[str, Any]) -> None:
    from dance.distributed.members import host

    torch.set_num_threads(1)
    log = os.open(f"log{node}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream in (1, 2):
        os.dup2(log, stream)
    faulthandler.dump_traceback_later(0.9 * HANGS_S, exit=True)
    os.environ.update({name: str(value) for name, value in variables.items()})
    join_store = host.join
    host.join = lambda rank: join_store(1)  # rank 0 would import torch once more, to find the port in use
    warnings.filterwarnings("error", "attach")
    try:
        Path(f"found{node}").write_bytes(pickle.dumps(script(node, **options)))
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)
