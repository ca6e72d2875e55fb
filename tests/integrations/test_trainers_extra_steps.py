"""Trainers with ``extra_steps``: rank 1 stalls until rank 0 has trained on, and their counters stay equal."""

from __future__ import annotations

from itertools import chain, islice
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import wait_for
from torch.utils.data import DataLoader, SubsetRandomSampler
from trainers import Net, at_ranks, lit, prepared, rows, take_step, trainer_of, weights

from dance.integrations import attach
from dance.integrations.extra_batches import draw_extra_batches

pytestmark = [pytest.mark.processes, pytest.mark.slow]
LINE = {"every": 2, "delay": 1, "extra_steps": 3, "scale_lr": True, "own_data": True}
EXAMPLES = 4  # in a step of two accumulated batches
STEPS = 8  # in two epochs


def site_data(rank: int) -> list[dict[str, Any]]:
    return rows(16, 100 * rank)


def stall_rank_1(net: Any, name: str) -> None:
    """Keeps rank 1 from its first step until rank 0 has taken a counted and all extra ones."""

    def before_forward(*_: Any) -> None:
        if dist.get_rank() == 1:
            wait_for(Path(name).exists)
        elif len(net.seen[True]) >= 4 * EXAMPLES:
            Path(name).touch()

    net.register_forward_pre_hook(before_forward)


def check_counts(net: Any, attached: Any, optimizer: Any, *, resumed_at: int = 0) -> list[float]:
    stats = attached.stats()
    taken = STEPS - resumed_at + stats["extra_steps"]
    assert stats["steps"] == STEPS
    assert dist.get_rank() == 1 or stats["extra_steps"] >= 3
    assert len(net.seen[True]) == EXAMPLES * taken
    assert set(net.seen[True]) == {row["labels"] for row in site_data(dist.get_rank())}
    assert resumed_at or next(iter(optimizer.state.values()))["step"] == taken
    return weights(net)


def under_transformers(rank: int) -> Any:
    options = {"num_train_epochs": 2, "gradient_accumulation_steps": 2, "eval_strategy": "epoch"}
    ends = []
    for step, checkpoint in ((0, None), (4, "out/checkpoint-4")):
        trainer = trainer_of(site_data(rank), LINE, rows(4), save_strategy="epoch", **options)
        stall_rank_1(trainer.model, f"from {step}")
        trainer.train(checkpoint)
        assert trainer.state.global_step == trainer.lr_scheduler.last_epoch == STEPS
        ends.append(check_counts(trainer.model, trainer.attached, trainer.optimizer, resumed_at=step))
    return ends


def under_accelerate(rank: int) -> Any:
    accelerator, model, optimizer = prepared(LINE, gradient_accumulation_steps=2)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer.optimizer, 0.9)
    loader, scheduler = accelerator.prepare(DataLoader(site_data(rank), 2, shuffle=True), schedule)
    stall_rank_1(model, "late")
    for batches in (accelerator.skip_first_batches(loader, 0), loader):
        for batch in batches:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.attached.is_late:
                with pytest.raises(ValueError, match="is_late"):
                    accelerator.gather(torch.ones(1))
                with pytest.raises(ValueError, match="is_late"):
                    accelerator.save_state("early")
        accelerator.save_state("state")
    assert schedule.last_epoch == 2 * STEPS  # Accelerate steps it once for each rank
    return check_counts(model, accelerator.attached, optimizer)


def under_accelerate_counting_every_step(rank: int) -> Any:
    """The fast rank stops an epoch early. Its models are in a ModuleDict, as the error for two advises."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    attach(accelerator, **LINE)
    models = torch.nn.ModuleDict({"first": Net(), "second": Net()})
    loader = DataLoader(site_data(rank), EXAMPLES, shuffle=True)
    models, optimizer, loader = accelerator.prepare(models, torch.optim.AdamW(models.parameters()), loader)
    stall_rank_1(models["first"], "late")
    for batch in islice(chain(loader, loader), 6):
        accelerator.backward(sum(net(**batch)["loss"] for net in models.values()))
        optimizer.step()
        optimizer.zero_grad()
    accelerator.wait_for_everyone()
    return weights(models)


def under_lightning(rank: int) -> Any:
    from lightning.pytorch.callbacks import ModelCheckpoint

    def configure(parameters: Any, lr: float) -> Any:
        optimizer = torch.optim.AdamW(parameters, lr)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def log(module: Any) -> None:
        module.log("one", 1.0, sync_dist=True, prog_bar=True)

    ends = []
    for step, checkpoint in ((0, None), (4, "epoch=0-step=4.ckpt")):
        options = {"max_epochs": 2, "accumulate_grad_batches": 2, "enable_checkpointing": True}
        saver = ModelCheckpoint(".", save_top_k=-1)
        trainer, module = lit(saver, line=LINE, step=log, optimizer=configure, **options)
        stall_rank_1(module.net, f"from {step}")
        trainer.fit(module, DataLoader(site_data(rank), 2), DataLoader(rows(4), 2), ckpt_path=checkpoint)
        assert trainer.global_step == trainer.lr_scheduler_configs[0].scheduler.last_epoch == STEPS
        ends.append(check_counts(module.net, trainer._dance_attachment, *trainer.optimizers, resumed_at=step))
    return ends


def under_manual_lightning(rank: int) -> Any:
    trainer, module = lit(line=LINE, max_steps=STEPS)
    optimizer = torch.optim.AdamW(module.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

    def training_step(self: Any, batch: Any) -> None:
        self.optimizers().zero_grad()
        self.manual_backward(self.net(**batch["named"])["loss"])
        self.optimizers().step()
        self.lr_schedulers().step()

    module.automatic_optimization = False
    type(module).training_step = training_step
    type(module).configure_optimizers = lambda _: ([optimizer], [scheduler])
    stall_rank_1(module.net, "late")
    trainer.fit(module, {"named": DataLoader(site_data(rank), EXAMPLES)})
    assert trainer.global_step == scheduler.last_epoch == STEPS
    return check_counts(module.net, trainer._dance_attachment, optimizer)


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(under_transformers, marks=pytest.mark.released),
        under_accelerate,
        under_accelerate_counting_every_step,
        under_lightning,
        under_manual_lightning,
    ],
)
def test_a_fast_rank_trains_on_and_all_end_with_one_model(program: Any) -> None:
    fast, slow = at_ranks(program)
    assert fast.found == slow.found
    assert not fast.warned


def refusing(rank: int) -> None:
    from accelerate import skip_first_batches

    accelerator, model, optimizer = prepared(LINE)
    for _ in skip_first_batches(accelerator.prepare(DataLoader(rows(4), 2)), 0):
        with pytest.raises(ValueError, match="no batches for extra_steps"):
            take_step(accelerator, model, optimizer, 0)
    with pytest.raises(ValueError, match="one trained model"):
        accelerator.prepare(torch.nn.Linear(2, 2))


def test_accelerate_refuses_what_would_put_ranks_out_of_step() -> None:
    at_ranks(refusing)


def test_extra_batches_follow_the_sampler_and_leave_its_generator_alone() -> None:
    generator = torch.Generator()
    state = generator.get_state()
    loader = DataLoader(range(100), 2, sampler=SubsetRandomSampler(range(10, 16), generator))
    batches = draw_extra_batches(loader)
    for _ in range(2):
        assert sorted(torch.cat([next(batches) for _ in range(3)]).tolist()) == list(range(10, 16))
    assert torch.equal(generator.get_state(), state)
    with pytest.raises(ValueError, match="read again"):
        next(draw_extra_batches(iter(())))
