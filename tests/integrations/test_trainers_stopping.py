"""Signals and callbacks that reach one rank, when the ranks are at different steps."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from trainers import (
    at_ranks,
    lit,
    rows,
    trainer_of,
    weights,
)

from dance.integrations import agreement

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def preempted(rank: int, library: str) -> Any:
    """Only the faster rank gets SIGTERM."""
    from lightning.pytorch.callbacks import OnExceptionCheckpoint
    from transformers import TrainerCallback

    agreement.POLL_S = 0.02

    def step(number: int) -> None:
        time.sleep(0.05 * rank)
        if (number, rank) == (2, 0):
            os.kill(os.getpid(), signal.SIGTERM)

    if library == "lightning":
        saves = OnExceptionCheckpoint("out")
        trainer, module = lit(
            saves, step=lambda m: step(m.global_step), max_steps=999, enable_checkpointing=True
        )
        with pytest.raises(SystemExit):
            trainer.fit(module, DataLoader(rows(400), 2))
        saved = torch.load("out/on_exception.ckpt", weights_only=False)["global_step"]
        return trainer.global_step, saved, weights(module)

    class Preempts(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            step(state.global_step)

    trainer = trainer_of(rows(400), callbacks=[Preempts()], max_steps=999, enable_jit_checkpoint=True)
    next(c for c in trainer.callback_handler.callbacks if hasattr(c, "jit_manager")).jit_manager.kill_wait = 0
    steps = trainer.train().global_step
    dist.barrier()
    [folder] = Path("out").iterdir()
    assert {"dance_rank0.pt", "dance_rank1.pt"} < {each.name for each in folder.iterdir()}
    return (
        steps,
        json.loads((folder / "trainer_state.json").read_text())["global_step"],
        weights(trainer.model),
    )


@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_sigterm_at_one_rank_saves_and_stops_all_at_one_step(library: str) -> None:
    first, second = (rank.found for rank in at_ranks(preempted, library))
    assert first == second
    assert 2 < first[0] == first[1] < 999


def steered(rank: int, event: str, askers: list[int]) -> Any:
    """A callback saves and stops, as one may that looks at the logged loss or at the clock."""
    from transformers import TrainerCallback

    if len(askers) == 1:
        agreement.PATIENCE_S, agreement.POLL_S = 0.1, 0.02

    def steer(self, args, state, control, **_):
        if rank in askers and state.global_step >= 3:
            control.should_save = control.should_training_stop = True

    callback = type("Steers", (TrainerCallback,), {event: steer})
    trainer = trainer_of(rows(400), callbacks=[callback], max_steps=9999, logging_steps=1)
    steps = trainer.train().global_step
    return steps, Path(f"out/checkpoint-{steps}/dance_rank{rank}.pt").exists(), weights(trainer.model)


@pytest.mark.parametrize(("event", "askers"), [("on_log", [1]), ("on_step_end", [0]), ("on_log", [0, 1])])
def test_all_ranks_follow_a_callback_that_stops_at_some(event: str, askers: list[int]) -> None:
    first, second = (rank.found for rank in at_ranks(steered, event, askers))
    assert first == second
    assert first[1]
    assert first[0] == 3 if len(askers) == 2 else 3 < first[0] < 9999


def requeued(rank: int) -> Any:
    """Only rank 1 gets SLURM's signal; a script named scontrol notes its arguments."""
    from lightning.pytorch.plugins.environments import SLURMEnvironment

    agreement.POLL_S = 0.02
    (bin_folder := Path(f"bin{rank}")).mkdir()
    (bin_folder / "scontrol").write_text('#!/bin/sh\necho "$@" >>requests')
    (bin_folder / "scontrol").chmod(0o755)
    job = {"JOB_ID": 7, "JOB_NAME": "job", "NTASKS": 2, "NTASKS_PER_NODE": 2, "NODEID": 0}
    os.environ.update({f"SLURM_{k}": str(v) for k, v in (job | {"PROCID": rank, "LOCALID": rank}).items()})
    os.environ["PATH"] = f"{bin_folder.resolve()}:{os.environ['PATH']}"
    steps = []

    def step(module: Any) -> None:
        steps.append(module.global_step)
        time.sleep(0.05 * rank)
        if (module.global_step, rank) == (2, 1):
            os.kill(os.getpid(), signal.SIGUSR1)
        if [*Path().glob(f"dance_rank{rank}.hpc*")]:
            module.trainer.fit_loop.epoch_loop.max_steps = module.global_step + 1  # SLURM ends the job

    trainer, module = lit(step=step, max_steps=999, plugins=[SLURMEnvironment()])
    trainer.fit(module, DataLoader(rows(4000), 2))
    dist.barrier()
    saved = torch.load("hpc_ckpt_1.ckpt", weights_only=False)["global_step"]
    steps.clear()
    trainer, module = lit(
        step=lambda m: steps.append(m.global_step), max_steps=saved + 3, plugins=[SLURMEnvironment()]
    )
    trainer.fit(module, DataLoader(rows(4000), 2))
    return Path("requests").read_text(), saved, steps, weights(module)


def test_slurm_requeues_all_ranks_at_one_step_and_they_resume_with_their_own_state() -> None:
    first, second = at_ranks(requeued)
    assert first.found == second.found
    requests, saved, steps, _ = first.found
    assert requests == "requeue 7\n"
    assert 2 < saved < 999
    assert steps == [saved, saved + 1, saved + 2]
    assert first.warned == second.warned == ""
