"""Runs launches, in ranks that are forked from one process that has imported the libraries."""

from __future__ import annotations

import atexit
import faulthandler
import gc
import importlib
import json
import multiprocessing
import os
import runpy
import sys
import tempfile
import traceback
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import numpy as np
import torch
from processes import HANGS_S, forkserver, prepare
from released.programs.observer import Observer, coarsen_roundings
from released.programs.program import Launch
from released.stores import HOST, open_store, save_store
from trainers import hide_deepspeed

Quantities = dict[str, list[Any]]

_LIBRARIES = (
    "sklearn.datasets",
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.fsdp",
    "transformers.trainer",
    "lightning",
    "dance.fsdp",
    "dance.integrations",
    "dance.distributed.members",
)
_LOG_CHARACTERS = 3000


class CrashError(AssertionError):
    """A rank has raised an error, has died or hangs."""


@dataclass(frozen=True, kw_only=True)
class _Job:
    launch: Launch
    sources: Path
    folder: Path
    outputs: Path
    port: int
    is_coarse: bool


def run(launches: list[Launch], sources: Path, folder: Path, *, is_coarse: bool = False) -> Quantities:
    """Runs scripts of ``sources`` in ``folder``. Returns their quantities, joined over launches and ranks.

    They are those of the `Observer`, the "printed" lines, and the lists in a script's variable ``results``.
    """
    quantities = defaultdict(list)
    keys = folder / "store.json"
    for launch in launches:
        keeps_keys = launch.launcher == "nodes"
        store = open_store(keys if keeps_keys and keys.exists() else None)
        with tempfile.TemporaryDirectory() as name:
            outputs = Path(name)
            job = _Job(
                launch=launch,
                sources=sources,
                folder=folder,
                outputs=outputs,
                port=store.port,
                is_coarse=is_coarse,
            )
            for rank in _start_host().submit(_run_job, job).result():
                for quantity, values in _read_quantities(outputs, rank).items():
                    quantities[quantity] += values
        if keeps_keys:
            save_store(store, keys)
    return dict(quantities)


def _read_quantities(outputs: Path, rank: int) -> Quantities:
    path = outputs / f"{rank}.json"
    quantities = json.loads(path.read_text()) if path.exists() else {}
    return quantities | {"printed": (outputs / f"{rank}.out").read_text().splitlines()}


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


def _run_job(job: _Job) -> list[int]:
    """Returns the ranks that have come to their end. Raises CrashError if one fails that is not killed."""
    context = multiprocessing.get_context("fork")
    ranks = [rank for rank in range(job.launch.ranks) if rank not in job.launch.absent]
    running = {rank: context.Process(target=_run_rank, args=(job, rank)) for rank in ranks}
    for process in running.values():
        process.start()
    try:
        while running:
            wait([process.sentinel for process in running.values()])
            for rank, process in list(running.items()):
                if process.exitcode and rank not in job.launch.killed:
                    log = (job.outputs / f"{rank}.err").read_text()[-_LOG_CHARACTERS:]
                    raise CrashError(f"rank {rank} of {job.launch} ends with {process.exitcode}:\n{log}")
                if process.exitcode is not None:
                    del running[rank]
    finally:
        for process in running.values():
            process.kill()
            process.join()
    return [rank for rank in ranks if rank not in job.launch.killed]


def _make_variables(launch: Launch, rank: int, port: int) -> dict[str, object]:
    if launch.launcher in ("python", "fresh"):
        return {}
    variables: dict[str, object] = {"MASTER_ADDR": HOST, "MASTER_PORT": port}
    variables["TORCHELASTIC_USE_AGENT_STORE"] = True  # no rank starts a store that would outlive the test
    if launch.launcher == "srun":
        variables |= {"SLURM_JOB_ID": 7, "SLURM_STEP_ID": 0, "SLURM_NNODES": 1, "SLURM_NODEID": 0}
        variables |= {"SLURM_NTASKS": launch.ranks, "SLURM_STEP_TASKS_PER_NODE": launch.ranks}
        return variables | {"SLURM_PROCID": rank, "SLURM_LOCALID": rank}
    variables |= {"RANK": rank, "WORLD_SIZE": launch.ranks}
    if launch.launcher == "torchrun":
        variables |= {"LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": launch.ranks, "GROUP_RANK": 0}
        variables |= {"TORCHELASTIC_RUN_ID": "run", "TORCHELASTIC_RESTART_COUNT": 0, "GROUP_WORLD_SIZE": 1}
    return variables


def _run_rank(job: _Job, rank: int) -> None:
    os.chdir(job.folder)
    for descriptor, suffix in ((1, "out"), (2, "err")):
        os.dup2(os.open(job.outputs / f"{rank}.{suffix}", os.O_WRONLY | os.O_CREAT), descriptor)
    faulthandler.dump_traceback_later(2 * HANGS_S, exit=True)
    variables = _make_variables(job.launch, rank, job.port) | job.launch.environment
    os.environ.update({name: str(value) for name, value in variables.items()}, OMP_NUM_THREADS="1")
    script = job.sources / job.launch.command[0]
    sys.argv = [str(script), *job.launch.command[1:]]
    if job.launch.launcher == "fresh":
        os.execv(sys.executable, [sys.executable, *sys.argv])
    sys.path.insert(0, str(script.parent))
    torch.set_num_threads(1)  # renews torch's pool after the fork
    torch.manual_seed(rank)
    np.random.seed(rank)  # noqa: NPY002
    if job.is_coarse:
        coarsen_roundings()
    observer = Observer()
    script_variables = _run_script(script)
    quantities = observer.measure() | script_variables.get("results", {})
    (job.outputs / f"{rank}.json").write_text(json.dumps(quantities))


def _run_script(script: Path) -> dict[str, Any]:
    """Returns the script's variables. A forked process would end without its handlers of `atexit`."""
    atexit._clear()
    try:
        variables = runpy.run_path(str(script), run_name="__main__")
    except Exception:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)  # its threads may be waiting for peers
    atexit._run_exitfuncs()
    return variables
