"""`dance.integrations.attach` under the real trainers, on simulated GPUs over NCCL."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import simulated_gpu
import simulated_ranks
import torch
from processes import run_ranks
from trainers import hide_deepspeed

from dance.integrations import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]

STEPS, SAVED = 8, 4
WAYS = {"gradients": {"codec": "topk:ratio=0.1", "min_bytes": 0}, "delay": {"every": 2, "delay": 1}}


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(30, 40), torch.nn.Tanh(), torch.nn.Linear(40, 30))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.layers(x) - x).square().mean()}


def rows() -> list[dict[str, torch.Tensor]]:
    return [{"x": x} for x in torch.randn(4 * SAVED, 30, generator=torch.Generator().manual_seed(1))]


def with_transformers(model: Model, way: dict[str, Any], out: Path, resumes: bool) -> Any:
    from transformers import Trainer, TrainingArguments

    options = {"per_device_train_batch_size": 2, "dataloader_pin_memory": False, "disable_tqdm": True}
    args = TrainingArguments(str(out), max_steps=STEPS, save_steps=SAVED, report_to=[], **options)
    trainer = Trainer(model=model, args=args, train_dataset=rows())
    attachment = attach(trainer, **way)
    trainer.train(str(out / f"checkpoint-{SAVED}") if resumes else None)
    return attachment


def with_accelerate(model: Model, way: dict[str, Any], out: Path, resumes: bool) -> Any:
    from accelerate import Accelerator

    accelerator = Accelerator()
    attachment = attach(accelerator, **way)
    wrapped, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9))
    if resumes:
        accelerator.load_state(str(out))
    for step in range(SAVED * resumes, STEPS):
        x = rows()[2 * step + accelerator.process_index]["x"].to(accelerator.device)
        accelerator.backward(wrapped(x)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVED:
            accelerator.save_state(str(out))
    accelerator.wait_for_everyone()
    return attachment


def with_lightning(model: Model, way: dict[str, Any], out: Path, resumes: bool) -> Any:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins.environments import LightningEnvironment

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)

    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=2,
        strategy="ddp",
        plugins=[LightningEnvironment()],
        max_epochs=2,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[ModelCheckpoint(out, "{step}", save_top_k=-1)],
    )
    attachment, saved = attach(trainer, **way), out / f"step={SAVED}.ckpt"
    trainer.fit(Module(), torch.utils.data.DataLoader(rows(), 2), ckpt_path=saved if resumes else None)
    return attachment


TRAINERS = {"transformers": with_transformers, "accelerate": with_accelerate, "lightning": with_lightning}


def work(rank: int, folder: str) -> dict[tuple[str, str], Any]:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    hide_deepspeed()
    simulated_ranks.start(default_device=False)
    found: dict[tuple[str, str], Any] = {}
    for trainer, train in TRAINERS.items():
        for name, way in WAYS.items():
            for resumes in (False, True):
                [state] = train(model := Model(), way, Path(folder, trainer, name), resumes).states
                feedback = state.residuals if name == "gradients" else state.feedback
                places = {each.device.type for each in feedback.state_dict()["residuals"].values()}
                weights = [each.detach().cpu().tolist() for each in model.parameters()]
                found.setdefault((trainer, name), []).append((weights, places, simulated_gpu.faults()))
    return found


@pytest.fixture(scope="module")
def ran(tmp_path_factory: pytest.TempPathFactory) -> list[dict[tuple[str, str], Any]]:
    simulated_gpu.require()
    return run_ranks(work, 2, str(tmp_path_factory.mktemp("trainers")))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("trainer", TRAINERS)
def test_ranks_and_resumed_runs_end_with_one_model_that_the_gpu_has_encoded(
    ran: Any, trainer: str, way: str
) -> None:
    runs = [run for found in ran for run in found[trainer, way]]
    assert runs[0][0] != [each.tolist() for each in Model().parameters()]
    assert runs == [(runs[0][0], {"cuda"}, [])] * 4
