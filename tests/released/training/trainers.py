"""Runs under transformers, Accelerate and Lightning.

A trainer loads its checkpoint within its own loop. So a resumed run saves again before its first step, into
the folder `AGAIN`, and the files there are its loaded state.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from released.training.regression import (
    WIDE,
    WIDTH,
    Model,
    Outcome,
    check_finite,
    count_steps,
    get_rank,
    make_rows,
)
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

import dance

AGAIN = "again"
SAVED_STEP = 5
_BATCH_SIZE = 8
_LOCAL_SGD = {"codec": "int8", "every": 3}


def train_transformers(way: str) -> Outcome:
    """``way`` is "local" for local SGD, "members" for synchronous nodes, or "attach" for `dance.attach`."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    resumes = Path("out", f"checkpoint-{SAVED_STEP}").exists()
    steps = []

    class Saver(TrainerCallback):
        def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if resumes and not steps:
                args.output_dir = args.output_dir.replace("out", f"{AGAIN}/out")
                trainer._save_checkpoint(trainer.model, None)
                trainer.callback_handler.on_save(args, state, control)
            steps.append(state.global_step)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == SAVED_STEP:
                control.should_save = True
                control.should_training_stop = True

    members = dance.Members.from_env() if way == "members" else None
    model = Model(WIDE if way == "attach" else WIDTH)
    args = TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend=None if members else "gloo",
        max_steps=8,
        per_device_train_batch_size=_BATCH_SIZE,
        learning_rate=0.01,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    rows = make_rows(64, seed=get_rank() if way == "local" else 0)
    trainer = Trainer(model, args, train_dataset=[{"x": row} for row in rows], callbacks=[Saver()])
    if way == "local":
        dance.integrations.attach(trainer, **_LOCAL_SGD)
    elif way == "members":
        dance.integrations.attach(trainer, members=members, codec="lowrank:bits=1")
    else:
        dance.attach(trainer, codec="lowrank:bits=1,wait=0.125")
    trainer.train(resume_from_checkpoint=resumes)
    check_finite(model)
    if not members:
        dist.barrier()
    return Outcome({}, steps[0], trainer.state.global_step)


def train_accelerate() -> Outcome:
    """Trains for an epoch of eight steps."""
    from accelerate import Accelerator

    resumes = Path("state").exists()
    accelerator = Accelerator(cpu=True)
    attached = dance.integrations.attach(accelerator, **_LOCAL_SGD)
    model = Model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=0.01)
    scheduler = ExponentialLR(optimizer, 0.95)
    loader = DataLoader(make_rows(64, seed=get_rank()), _BATCH_SIZE)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    if resumes:
        accelerator.load_state("state")
        accelerator.save_state(f"{AGAIN}/state")
    first_step = count_steps(optimizer)
    for batch in loader:
        accelerator.backward(model(batch)["loss"])
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    if not resumes:
        accelerator.save_state("state")
    attached.sync()
    check_finite(model)
    accelerator.wait_for_everyone()
    return Outcome({}, first_step, count_steps(optimizer))


def train_lightning() -> Outcome:
    """Trains for an epoch of eight steps."""
    import lightning

    resumes = Path("last.ckpt").exists()
    steps = []

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Model()

        def on_train_start(self) -> None:
            steps.append(self.global_step)
            if resumes:
                self.trainer.save_checkpoint(f"{AGAIN}/last.ckpt")

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            return self.model(batch)["loss"]

        def on_train_epoch_end(self) -> None:
            if not resumes:
                self.trainer.save_checkpoint("last.ckpt")

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), 0.01, eps=0.01)
            return [optimizer], [{"scheduler": ExponentialLR(optimizer, 0.95), "interval": "step"}]

    module = Module()
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=2, max_epochs=3 if resumes else 1, barebones=True
    )
    dance.integrations.attach(trainer, **_LOCAL_SGD)
    loader = DataLoader(make_rows(64, seed=get_rank()), _BATCH_SIZE)
    trainer.fit(module, loader, ckpt_path="last.ckpt" if resumes else None)
    check_finite(module)
    dist.barrier()
    return Outcome({}, steps[0], trainer.global_step)
