"""One run under transformers.Trainer, at every rank."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers

import dance
from benchmarks.outside import tcp_bytes
from benchmarks.trainer_quality.tasks import TASKS, Task, Top, UnderMuon
from benchmarks.trainer_quality.ways import ALONE, DDP, FLOOR, ONCE, OPTIONS, SHORT, SHORT_SHARE
from dance.local_sgd import OuterSGD
from dance.lowrank.budget import Budget

_PARTS = 8  # of the held-out examples


class _Start(transformers.TrainerCallback):  # type: ignore[misc]
    """Notes the bytes that were sent before the first step."""

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        dist.barrier()
        self.nbytes = tcp_bytes()


@cache
def task_of(name: str, folder: str) -> Task:
    """Returns a task; rank 0 computes its features first, if ``folder`` lacks them."""
    transformers.logging.disable_progress_bar()
    if dist.get_rank():
        dist.barrier()
    task = TASKS[name](Path(folder))
    if not dist.get_rank():
        dist.barrier()
    return task


def run(task: Task, way: str, rate: float, seed: int) -> Iterator[dict[str, Any]]:
    """Trains, and yields the held-out loss and the bytes; ranks that were alone are then averaged once."""
    torch.manual_seed(seed)
    model, start = task.model(), _Start()
    steps = round(SHORT_SHARE * task.steps) if way == SHORT else task.steps
    # Accelerate deals out consecutive batches to the ranks in turn.
    data = [{"rows": row} for row in task.batches(seed)[:steps, : dist.get_world_size()].flatten().tolist()]
    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            folder,
            learning_rate=rate,
            warmup_steps=10,
            num_train_epochs=1,
            per_device_train_batch_size=task.batch,
            train_sampling_strategy="sequential",
            seed=seed,
            use_cpu=True,
            ddp_find_unused_parameters=False,
            save_strategy="no",
            disable_tqdm=True,
            report_to=[],
        )
        trainer = transformers.Trainer(
            model=model,
            args=args,
            train_dataset=data,
            callbacks=[start],
            optimizers=(task.make_optimizer(model, rate), None),
        )
        trainer.remove_callback(transformers.PrinterCallback)
        if way == ALONE:
            trainer.accelerator.prepare_model = lambda model, **_: model
        elif way != DDP:
            options = dict(OPTIONS[way])
            if "outer_optimizer" in options:
                options["outer_optimizer"] = partial(OuterSGD, **options["outer_optimizer"])
            if way == FLOOR:
                budget = Budget(param.shape for param in model.parameters() if param.requires_grad)
                bits = budget.choose_floor_bits(under_muon=isinstance(task, UnderMuon))
                options["codec"] = f"lowrank:bits={bits}"
            dance.integrations.attach(trainer, **options)
        before = tcp_bytes()
        trainer.train()
    assert trainer.state.global_step == steps
    nbytes = 0 if way == ALONE else _sent_since(start.nbytes if way == DDP else before)
    yield {"way": way, "nbytes": nbytes, "loss": _held_out_loss(task, model, is_shared=way != ALONE)}
    if way == ALONE:
        before = tcp_bytes()
        for each in (each.detach() for each in model.parameters() if each.requires_grad):
            dist.all_reduce(each.div_(dist.get_world_size()))
        yield {
            "way": ONCE,
            "nbytes": _sent_since(before),
            "loss": _held_out_loss(task, model, is_shared=True),
        }


def _sent_since(before: int) -> int:
    """Returns the bytes of the busiest rank."""
    dist.barrier()
    dist.all_reduce(sent := torch.tensor(tcp_bytes() - before), dist.ReduceOp.MAX)
    return int(sent)


@torch.no_grad()
def _held_out_loss(task: Task, model: Top, *, is_shared: bool) -> float:
    """Returns the mean over the ranks' models. If they share one, each rank tests a part of the examples."""
    parts = task.held_out.chunk(_PARTS)
    if is_shared:
        for each in model.parameters():
            dist.broadcast(first := each.clone(), 0)
            assert torch.equal(first, each), "the ranks have ended with different models"
        parts = parts[dist.get_rank() :: dist.get_world_size()]
    loss = torch.stack([model.eval()(rows)["loss"] for rows in parts]).mean()
    dist.all_reduce(loss)
    return float(loss) / dist.get_world_size()
