"""Checkpoints of `transformers.Trainer` under `dance.integrations.attach`, with the files of both ranks.

The gradients do not depend on the weights, so a rounding on another CPU stays a rounding.
"""

from __future__ import annotations

import os
import shutil
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from dance.integrations import attach

SAVED, STEPS = 6, 12
WAYS: dict[str, dict[str, Any]] = {
    "gradients": {"codec": "topk:ratio=0.25", "min_bytes": 0},
    "local": {"every": 4, "codec": "topk:ratio=0.25"},
}


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8, 8))

    def forward(self, gradient: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.weight * gradient).sum()}


def _trained(rank: int, way: str, out: Path, checkpoint: Path | None) -> Any:
    from transformers import Trainer, TrainingArguments

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # the group exists, so nothing connects
    args = TrainingArguments(
        str(out),
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=STEPS,
        save_steps=SAVED,
        per_device_train_batch_size=1,
        learning_rate=0.1,
        report_to=[],
        disable_tqdm=True,
    )
    # Each rank has one example, so that nothing depends on the order of the data.
    gradients = torch.from_numpy(np.random.RandomState(0).randn(2, 8, 8)).float()
    trainer = Trainer(model := Model(), args, train_dataset=[{"gradient": each} for each in gradients])
    trainer._get_train_sampler = lambda *_: torch.utils.data.SequentialSampler(gradients)
    attach(trainer, **WAYS[way])
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*lacks its own state")
        trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
    dist.barrier()
    return model.weight.detach().numpy()


def begin(rank: int, folder: Path) -> None:
    """Writes a checkpoint for each of `WAYS`, and ends.npz with the ends of the uninterrupted runs."""
    ends = {way: _trained(rank, way, folder / way, None) for way in WAYS}
    if rank == 0:
        np.savez(folder / "ends.npz", **ends)
        for way in WAYS:
            shutil.rmtree(folder / way / f"checkpoint-{STEPS}")
            (folder / way / f"checkpoint-{SAVED}" / "training_args.bin").unlink()  # it names the folder


def go_on(rank: int, folder: Path, out: Path) -> dict[str, Any]:
    """The weights at the end of each resumed run."""
    return {way: _trained(rank, way, out / way, folder / way / f"checkpoint-{SAVED}") for way in WAYS}
