"""Runs a function at ranks that have the environment of a launcher, and no process group yet.

The ranks are forks of one process that has imported the libraries.
"""

from __future__ import annotations

import atexit
import faulthandler
import gc
import importlib
import multiprocessing
import os
import pickle
import sys
import tempfile
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, Literal

import torch
from processes import HANGS_S, forkserver, prepare
from released.stores import HOST, open_store, save_store
from trainers import hide_deepspeed

Launcher = Literal["torchrun", "nodes", "python"]
"""Nodes are started one by one, at a store that outlives them. "python" sets no variables."""

_LIBRARIES = ("sklearn.datasets", "torch.distributed.fsdp", "transformers.trainer", "lightning")
_LOG_CHARACTERS = 3000


@dataclass(frozen=True, kw_only=True)
class _Job:
    function: Callable[[], Any]
    folder: Path
    ranks: int
    launcher: Launcher
    is_killed: bool
    outputs: Path
    port: int


def launch(
    function: Callable[[], Any],
    folder: Path,
    ranks: int = 1,
    launcher: Launcher = "python",
    *,
    is_killed: bool = False,
) -> list[Any]:
    """Returns what ``function()`` returns at each rank, which runs in ``folder``.

    The keys of the nodes' store are kept in store.json there. Raises AssertionError if a rank fails, unless
    the launch ``is_killed``, in which case it returns nothing.
    """
    keys = folder / "store.json"
    store = open_store(keys if keys.exists() else None)
    with tempfile.TemporaryDirectory() as outputs:
        job = _Job(
            function=function,
            folder=folder,
            ranks=ranks,
            launcher=launcher,
            is_killed=is_killed,
            outputs=Path(outputs),
            port=store.port,
        )
        _start_host().submit(_run_job, job).result()
        answers = [pickle.loads(path.read_bytes()) for path in sorted(job.outputs.glob("*.pickle"))]
    if launcher == "nodes":
        save_store(store, keys)
    return answers


@cache
def _start_host() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, forkserver(), _import_libraries)


def _import_libraries() -> None:
    prepare()
    hide_deepspeed()
    gc.disable()
    os.environ["HF_HUB_OFFLINE"] = "1"
    for name in _LIBRARIES:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


def _run_job(job: _Job) -> None:
    context = multiprocessing.get_context("fork")
    running = {rank: context.Process(target=_run_rank, args=(job, rank)) for rank in range(job.ranks)}
    for process in running.values():
        process.start()
    try:
        while running:
            wait([process.sentinel for process in running.values()])
            for rank, process in list(running.items()):
                if process.exitcode and not job.is_killed:
                    log = (job.outputs / f"{rank}.log").read_text()[-_LOG_CHARACTERS:]
                    raise AssertionError(f"rank {rank} ends with {process.exitcode}:\n{log}")
                if process.exitcode is not None:
                    del running[rank]
    finally:
        for process in running.values():
            process.kill()
            process.join()


def _make_variables(job: _Job, rank: int) -> dict[str, object]:
    variables: dict[str, object] = {"OMP_NUM_THREADS": 1}
    if job.launcher != "python":
        variables |= {"MASTER_ADDR": HOST, "MASTER_PORT": job.port, "RANK": rank, "WORLD_SIZE": job.ranks}
        variables["TORCHELASTIC_USE_AGENT_STORE"] = True  # no rank starts a store that would outlive the test
    if job.launcher == "torchrun":
        variables |= {"LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": job.ranks, "GROUP_RANK": 0}
        variables |= {"TORCHELASTIC_RUN_ID": "run", "TORCHELASTIC_RESTART_COUNT": 0, "GROUP_WORLD_SIZE": 1}
    return variables


def _run_rank(job: _Job, rank: int) -> None:
    os.chdir(job.folder)
    log = os.open(job.outputs / f"{rank}.log", os.O_WRONLY | os.O_CREAT)
    for stream in (1, 2):
        os.dup2(log, stream)
    faulthandler.dump_traceback_later(4 * HANGS_S, exit=True)
    os.environ.update({name: str(value) for name, value in _make_variables(job, rank).items()})
    torch.set_num_threads(1)  # renews torch's pool after the fork
    torch.manual_seed(rank)
    atexit._clear()
    try:
        answer = job.function()
    except Exception:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)  # its threads may be waiting for peers
    atexit._run_exitfuncs()  # a forked process would end without them
    (job.outputs / f"{rank}.pickle").write_bytes(pickle.dumps(answer))
