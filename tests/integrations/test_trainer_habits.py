"""Habits of training scripts: swapped weights, emergency saves, decisions by a loss, and hidden traffic."""

from __future__ import annotations

import re
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from trainers import Net, at_ranks, lit, prepared, rows, take_step, trainer_of, weights

from benchmarks.outside import tcp_bytes
from dance.integrations import agreement, attach, averaging

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LINE = {"every": 5, "delay": 1, "codec": "eden:bits=1", "scale_lr": True}
LIBRARIES = ["transformers", "accelerate", "lightning"]


def put(model: torch.nn.Module, values: list[float]) -> None:
    torch.nn.utils.vector_to_parameters(torch.tensor(values), model.parameters())
    for param in model.parameters():
        param.data = param.data.clone()  # Accelerate saves only one of the tensors that share memory


def average_of(rank: float) -> list[float]:
    return [index % 7 + rank for index in map(float, range(280))]


def train(library: str, after_step: Any, steps: int = 8) -> torch.nn.Module:
    """Trains, and calls ``after_step(step, model, save)``; ``save()`` writes what `read_saved` reads."""
    if library == "accelerate":
        accelerator, model, optimizer = prepared(LINE)
        for step in range(1, steps + 1):
            take_step(accelerator, model, optimizer, step)
            after_step(step, model, lambda: accelerator.save_state("saved"))
        accelerator.wait_for_everyone()
    elif library == "lightning":
        trainer, model = lit(line=LINE, max_steps=steps)
        model.on_train_batch_end = lambda *_: after_step(
            trainer.global_step, model, lambda: trainer.save_checkpoint("saved.ckpt")
        )
        trainer.fit(model, DataLoader(rows(64), 2))
    else:
        from transformers import TrainerCallback

        class Hook(TrainerCallback):
            def on_step_end(self, args, state, control, **_):
                after_step(state.global_step, model, lambda: trainer._save_checkpoint(model, None))

        trainer = trainer_of(rows(64), LINE, callbacks=[Hook()], max_steps=steps)
        model = trainer.model
        trainer.train()
    return model


def read_saved() -> list[float]:
    from safetensors.torch import load_file

    if Path("saved.ckpt").exists():
        state = torch.load("saved.ckpt")["state_dict"]
    else:
        state = load_file(next(Path().rglob("model.safetensors")))
    model = Net()
    model.load_state_dict({name.removeprefix("net."): tensor for name, tensor in state.items()})
    return weights(model)


def save_swapped(rank: int, library: str) -> Any:
    def save_average(step, model, save):
        if step == 3:
            trained = weights(model)
            put(model, average_of(rank))
            save()
            put(model, trained)

    def end_with_average(step, model, save):
        if step == 8:
            put(model, average_of(rank))

    ends = [weights(train(library, hook)) for hook in (lambda *_: None, save_average, end_with_average)]
    return read_saved(), *ends


@pytest.mark.parametrize("library", LIBRARIES)
def test_swapped_weights_are_saved_exactly_and_leave_training_alone(library: str) -> None:
    for rank in at_ranks(save_swapped, library):
        saved, undisturbed, restored, averaged = rank.found
        assert saved == average_of(0)
        assert restored == undisturbed
        assert averaged == average_of(0.5)


def swa_with_batch_norm(rank: int) -> Any:
    from lightning.pytorch.callbacks import StochasticWeightAveraging

    swa = StochasticWeightAveraging(0.01, swa_epoch_start=1)
    trainer, module = lit(swa, line=LINE, max_epochs=3)
    module.net.layers[1] = torch.nn.BatchNorm1d(16)
    module.on_train_epoch_end = module.zero_grad  # or Lightning steps the average with the last gradient
    trainer.fit(module, DataLoader(rows(16), 2))
    return weights(swa._average_model), weights(module)


def test_swa_ends_with_the_mean_of_the_ranks_averages() -> None:
    averages, ends = zip(*(rank.found for rank in at_ranks(swa_with_batch_norm)), strict=True)
    assert ends[0] == ends[1] == np.mean(np.float32(averages), axis=0).tolist()


def resume_from_swapped(rank: int) -> Any:
    """The checkpoint is written during validation, and the module takes its trained weights back later."""
    from lightning.pytorch.callbacks import Callback, ModelCheckpoint

    class Swap(Callback):
        trained = None

        def on_validation_epoch_start(self, trainer, module):
            self.trained = weights(module)
            put(module, average_of(rank))

        def on_train_epoch_start(self, trainer, module):
            if self.trained is not None:
                put(module, self.trained)

        def state_dict(self):
            return {"trained": self.trained}

        def load_state_dict(self, state):
            self.trained = state["trained"]

    ends = []
    for checkpoint in (None, "out/epoch=0.ckpt"):
        callbacks = Swap(), ModelCheckpoint("out", "{epoch}", save_top_k=-1)
        trainer, module = lit(*callbacks, line=LINE, max_epochs=2, enable_checkpointing=True)
        trainer.fit(module, DataLoader(rows(16), 2), DataLoader(rows(4), 2), ckpt_path=checkpoint)
        ends.append(callbacks[0].trained)
    return ends


def test_a_checkpoint_with_swapped_weights_resumes_exactly() -> None:
    first, second = (rank.found for rank in at_ranks(resume_from_swapped))
    assert first[0] == first[1] == second[0] == second[1]


def save_in_emergency(rank: int, library: str, where: str) -> Any:
    """Rank 1 stands a step behind until rank 0 has saved, so that any wait for it would never end."""
    agreement.PATIENCE_S = averaging._MESSAGE_WAIT_S = 1e6
    side_group = dist.new_group()
    expected = []

    def after_step(step, model, save):
        if (rank, step) == (0, 7):
            expected.extend(weights(model))
            if where == "signal handler":
                signal.signal(signal.SIGUSR2, lambda *_: save())
                signal.raise_signal(signal.SIGUSR2)
            else:
                try:
                    raise MemoryError
                except MemoryError:
                    save()
        if step == 7 - rank:
            dist.barrier(side_group)

    train(library, after_step)
    agreement.PATIENCE_S = 0.0  # since Python 3.15 a forked rank lingers at its exit
    return read_saved() == expected


@pytest.mark.parametrize("where", ["signal handler", "except block"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_an_emergency_save_waits_for_no_peer(library: str, where: str) -> None:
    assert at_ranks(save_in_emergency, library, where)[0].found


def train_in_except_block(rank: int) -> Any:
    saved = []

    def after_step(step, model, save):
        if step == 3:
            save()
            saved.extend(weights(model))

    try:
        torch.load("no checkpoint")
    except FileNotFoundError:
        train("accelerate", after_step)
    return saved


def test_a_run_within_an_except_block_is_no_emergency() -> None:
    first, second = at_ranks(train_in_except_block)
    assert first.found == second.found


def monitor_training_loss(rank: int) -> Any:
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    def log(module):
        step = module.global_step
        module.log("loss", 3.0 * step if rank else -1.0 * step, sync_dist=True)  # the mean is the step

    by_epoch = ModelCheckpoint("epochs", "{loss:.0f}", monitor="loss")
    by_step = ModelCheckpoint("steps", "{loss:.0f}", monitor="loss", every_n_train_steps=3)
    stopping = EarlyStopping("loss", patience=2)
    trainer, module = lit(
        by_epoch, by_step, stopping, line=LINE, step=log, max_epochs=9, enable_checkpointing=True
    )
    optimizer = torch.optim.SGD(module.parameters(), 0.25)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    module.configure_optimizers = lambda: {
        "optimizer": optimizer,
        "lr_scheduler": scheduler,
        "monitor": "loss",
    }
    trainer.fit(module, DataLoader(rows(16), 2))
    best = [Path(keeper.best_model_path).name for keeper in (by_epoch, by_step)]
    return best, float(stopping.best_score), trainer.global_step, scheduler.get_last_lr()


def test_lightning_decides_by_the_mean_of_a_training_metric() -> None:
    for rank in at_ranks(monitor_training_loss):
        assert rank.found == (["loss=3.ckpt", "loss=2.ckpt"], 3.0, 12, [0.25 / 4])


def stop_at_one_rank(rank: int) -> Any:
    agreement.PATIENCE_S = 0.1
    agreement.POLL_S = 0.02

    def stop(module):
        if (rank, module.global_step) == (1, 2):
            module.trainer.should_stop = True

    trainer, module = lit(line=LINE, step=stop, max_steps=999)
    trainer.fit(module, DataLoader(rows(400), 2))
    return trainer.global_step, weights(module)


def test_all_ranks_of_lightning_stop_when_one_asks() -> None:
    first, second = (rank.found for rank in at_ranks(stop_at_one_rank))
    assert first == second
    assert first[0] < 999


def read_losses(rank: int) -> Any:
    from transformers import TrainerCallback

    losses = []

    class Reader(TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            losses.append(logs.get("loss"))

    trainer_of(rows(32), LINE, callbacks=[Reader()], max_steps=4, logging_steps=2).train()
    accelerator, model, optimizer = prepared(LINE)
    scheduler = accelerator.prepare(torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer))
    take_step(accelerator, model, optimizer, 0)
    scheduler.step(float(rank))
    accelerator.wait_for_everyone()
    return losses, scheduler.scheduler.best


def test_callbacks_get_the_loss_of_their_rank_and_prepared_schedulers_the_mean() -> None:
    first, second = at_ranks(read_losses)
    assert first.found[0] != second.found[0]
    assert first.found[1] == second.found[1] == 0.5


def loop_with(rank: int, habit: str) -> Any:
    from accelerate import Accelerator
    from accelerate.local_sgd import LocalSGD

    accelerator = Accelerator(cpu=True)
    attach(accelerator, **({"codec": "int8"} if habit == "DDP" else LINE))
    model = Net()
    model.layers = torch.nn.Sequential(torch.nn.Linear(8, 32768), torch.nn.Linear(32768, 8))
    nbytes_before = tcp_bytes()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1e-5))
    with LocalSGD(accelerator, model, 2, enabled=habit == "Accelerate's LocalSGD") as other_local_sgd:
        for step in range(16):
            take_step(accelerator, model, optimizer, step)
            other_local_sgd.step()
    accelerator.wait_for_everyone()
    accelerator.free_memory()
    return tcp_bytes() - nbytes_before


HABITS = {"none": "", "DDP": "", "Accelerate's LocalSGD": "LocalSGD(local_sgd_steps=2) is ignored"}


@pytest.mark.parametrize("habit", HABITS)
def test_the_last_line_has_the_kernels_bytes(habit: str) -> None:
    first, _ = at_ranks(loop_with, habit)
    assert HABITS[habit] in first.warned
    assert bool(HABITS[habit]) == bool(first.warned)
    number, unit = re.search(r"this rank sent (\S+) (kB|MB)", first.lines[-1]).groups()
    reported_nbytes = float(number) * {"kB": 1e3, "MB": 1e6}[unit]
    assert reported_nbytes == pytest.approx(first.found, rel=0.055)  # 5 % may be left out; three digits


def with_sharded_optimizer(rank: int) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def zero(params, lr=0.01):
        return ZeroRedundancyOptimizer(params, torch.optim.AdamW, lr=lr)

    trainer = trainer_of(rows(8), LINE)
    trainer.optimizer = zero(trainer.model.parameters())
    lightning, module = lit(line=LINE, optimizer=zero, max_epochs=1)
    starts = (
        trainer.train,
        lambda: prepared(LINE, zero),
        lambda: lightning.fit(module, DataLoader(rows(8), 2)),
    )
    for start in starts:
        with pytest.raises(ValueError, match=r"ZeroRedundancyOptimizer .* the optimizer that it wraps"):
            start()


def test_an_optimizer_that_is_sharded_over_all_ranks_is_refused() -> None:
    at_ranks(with_sharded_optimizer)


def count_batches(rank: int, difference: str, own_data: bool | None) -> int:
    accelerator, _, _ = prepared(LINE | {"own_data": own_data})
    data = [row | {"path": f"/disk{rank}/{row['labels']}.png"} for row in rows(16)]
    if difference == "order" and rank:
        data.reverse()
    return len(accelerator.prepare(DataLoader(data, 2)))


@pytest.mark.parametrize(
    ("difference", "own_data", "batches"), [("paths", None, 4), ("order", False, 4), ("order", True, 8)]
)
def test_one_dataset_is_divided_whatever_its_paths(difference, own_data, batches) -> None:
    for rank in at_ranks(count_batches, difference, own_data):
        assert (rank.found, rank.warned) == (batches, "")
