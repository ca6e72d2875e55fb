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
        (False, {"max_epochs": 1}, 5, True),  # the batch size is assumed
        (False, {"max_steps": 12}, 5, True),
        (None, {"max_steps": 25}, 10, False),
        (False, {"max_steps": 3}, 10, True),
    ],
)
def test_lightning_keeps_an_epoch_that_its_checkpoint_shows(
    own_data: bool | None, stop: dict[str, int], batches: int, warns: bool
) -> None:
    for rank in at_ranks(resume_lightning, own_data, stop):
        assert (rank.found, rank.warned.count("own_data=False")) == (batches, warns)


def resume_with_other_batches(rank: int, own_data: bool | None, has_record: bool) -> list[int]:
    """Returns the examples of an epoch after a resume with each batch size and accumulation."""
    data = rows(48, 100 * rank)
    options = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "save_strategy": "epoch"}
    trainer_of(data, GRADIENTS | {"own_data": own_data}, num_train_epochs=1, **options).train()
    if not has_record:
        remove_records(rank)
    dist.barrier()
    checkpoint = next(Path("out").glob("checkpoint-*"))
    num_examples = []
    for batch_size, accumulation in ((4, 1), (2, 2), (2, 4), (8, 2), (4, 4)):
        options = {"per_device_train_batch_size": batch_size, "gradient_accumulation_steps": accumulation}
        trainer = trainer_of(data, GRADIENTS, num_train_epochs=1, **options)
        trainer.train(str(checkpoint))
        num_examples.append(batch_size * len(trainer.callback_handler.train_dataloader))
    return num_examples


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize(("own_data", "num_examples"), [(None, 48), (False, 24)])
def test_a_trainer_keeps_its_examples_with_other_batches(
    own_data: bool | None, num_examples: int, has_record: bool
) -> None:
    for rank in at_ranks(resume_with_other_batches, own_data, has_record):
        assert rank.found == [num_examples] * 5
        assert "own_data" not in rank.warned


def resume_lightning_with_half(rank: int, own_data: bool | None, has_record: bool, accumulation: int) -> int:
    data = rows(24, 100 * rank)
    trainer, module = lit(line=GRADIENTS | {"own_data": own_data}, max_epochs=1)
    trainer.fit(module, DataLoader(data, 4))
    trainer.save_checkpoint("saved.ckpt")
    if not has_record:
        remove_records(rank)
    trainer, module = lit(line=GRADIENTS, max_epochs=2, accumulate_grad_batches=accumulation)
    trainer.fit(module, DataLoader(data, 2), ckpt_path="saved.ckpt")
    return len(module.net.seen[True])


@pytest.mark.parametrize(
    ("own_data", "has_record", "accumulation", "num_examples"),
    [(None, True, 2, 24), (None, True, 1, 24), (False, True, 2, 12), (None, False, 2, 24)],
)
def test_lightning_follows_its_record_with_other_batches_or_names_the_option(
    own_data: bool | None, has_record: bool, accumulation: int, num_examples: int
) -> None:
    for rank in at_ranks(resume_lightning_with_half, own_data, has_record, accumulation):
        assert rank.found == num_examples
        assert ("own_data=True" in rank.warned) == (not has_record)


def resume_divided_loop(rank: int, loads_first: bool) -> int:
    accelerator, _, _ = prepared(LINE | {"own_data": False})
    accelerator.save_state("saved")
    dist.barrier()
    accelerator, _, _ = prepared()
    if loads_first:
        accelerator.load_state("saved")
    loader = accelerator.prepare(DataLoader(rows(8, 100 * rank), 2))
    if not loads_first:
        accelerator.load_state("saved")
    return len(loader)


@pytest.mark.parametrize(("loads_first", "batches"), [(True, 2), (False, 4)])
def test_a_loop_follows_its_record_unless_the_loader_exists(loads_first: bool, batches: int) -> None:
    for rank in at_ranks(resume_divided_loop, loads_first):
        assert rank.found == batches
        assert ("own_data=False" in rank.warned) == (not loads_first)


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
