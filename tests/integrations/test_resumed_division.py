"""A resumed run keeps the length of its epochs, also if its checkpoint does not record the division."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from test_own_data import GRADIENTS, SizedStream
from torch.utils.data import DataLoader
from trainers import LINE, at_ranks, lit, prepared, rows, trainer_of

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def remove_records(rank: int) -> None:
    """Turns this rank's files into those of versions 0.5 and 0.6."""
    for path in Path().rglob(f"*dance_rank{rank}*"):
        rank_state = torch.load(path)
        rank_state.pop("divides_data", None)
        torch.save(rank_state, path)
    dist.barrier()


def resume_trainer(rank: int, line: dict[str, Any], kind: Any) -> list[int]:
    data = kind(rows(20, 100 * rank))
    steps = []
    for own_data in (False, None):
        options = {"folder": str(own_data), "num_train_epochs": 3, "gradient_accumulation_steps": 2}
        options |= {"save_strategy": "steps", "save_steps": 2}
        trainers = [trainer_of(data, line | {"own_data": own_data}, **options)]
        trainers[0].train()
        for step in (2, 4):  # the second is written by a resumed run
            remove_records(rank)
            trainers.append(trainer_of(data, line, **options))
            trainers[-1].train(f"{own_data}/checkpoint-{step}")
        steps += [trainer.state.global_step for trainer in trainers]
    return steps


@pytest.mark.parametrize(("line", "kind"), [(LINE, list), (GRADIENTS, list), (LINE, SizedStream)])
def test_a_trainer_keeps_its_steps(line: dict[str, Any], kind: Any) -> None:
    for rank in at_ranks(resume_trainer, line, kind):
        assert rank.found == [9, 9, 9, 15, 15, 15]
        assert "own_data" not in rank.warned


def resume_lightning(rank: int, own_data: bool | None, stop: dict[str, int]) -> int:
    loader = DataLoader(rows(20, 100 * rank), 2)
    trainer, module = lit(line=LINE | {"own_data": own_data}, **stop)
    trainer.fit(module, loader)
    trainer.save_checkpoint("saved.ckpt")
    remove_records(rank)
    trainer, module = lit(max_epochs=4)
    trainer.fit(module, loader, ckpt_path="saved.ckpt")
    return trainer.num_training_batches


@pytest.mark.parametrize(
    ("own_data", "stop", "batches", "warns"),
    [
        (False, {"max_epochs": 1}, 5, False),
        (False, {"max_steps": 12}, 5, False),
        (None, {"max_steps": 25}, 10, False),
        (False, {"max_steps": 3}, 10, True),
    ],
)
def test_lightning_keeps_an_epoch_that_its_checkpoint_shows(
    own_data: bool | None, stop: dict[str, int], batches: int, warns: bool
) -> None:
    for rank in at_ranks(resume_lightning, own_data, stop):
        assert (rank.found, rank.warned.count("own_data=False")) == (batches, warns)


def resume_loop(rank: int, has_record: bool, has_own_data: bool) -> None:
    accelerator, _, _ = prepared()
    accelerator.prepare(DataLoader(rows(8, 100 * rank * has_own_data), 2))
    accelerator.save_state("saved")
    if not has_record:
        remove_records(rank)
    dist.barrier()
    accelerator.load_state("saved")


@pytest.mark.parametrize(("has_record", "has_own_data"), [(False, True), (True, True), (False, False)])
def test_a_loop_is_warned_if_its_epochs_may_have_changed(has_record: bool, has_own_data: bool) -> None:
    for rank in at_ranks(resume_loop, has_record, has_own_data):
        assert rank.warned.count("own_data=False") == (has_own_data and not has_record)
