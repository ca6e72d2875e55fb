"""The codec "lowrank" and the look-ahead under the three trainers."""

import pytest
import torch
from trainers import Net, at_ranks, lit, prepared, rows, take_step, trainer_of, weights

import dance
from dance.integrations.options import check_options
from dance.lowrank.settings import LowRankCodec

LINE = {"codec": "lowrank:bits=0.25", "min_bytes": 0}


def under_transformers(line, resumes):
    options = {"max_steps": 6, "gradient_accumulation_steps": 2, "logging_steps": 1}
    trainer = trainer_of(rows(64), line, save_strategy="steps", save_steps=3, **options)
    trainer.train("out/checkpoint-3" if resumes else None)
    assert trainer.state.log_history[-1]["dance/bits"] == LowRankCodec.parse(line["codec"]).bits
    return weights(trainer.model)


def under_accelerate(line, resumes):
    accelerator, model, optimizer = prepared(line)
    if resumes:
        accelerator.load_state("saved")
    for step in range(3 * resumes, 6):
        take_step(accelerator, model, optimizer, step)
        if step == 2:
            accelerator.save_state("saved")
    return weights(model)


def under_lightning(line, resumes):
    from lightning.pytorch.callbacks import ModelCheckpoint

    saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
    trainer, module = lit(saver, line=line, max_epochs=2, enable_checkpointing=True)
    trainer.fit(
        module, torch.utils.data.DataLoader(rows(12), 2), ckpt_path="saved/epoch=0.ckpt" if resumes else None
    )
    return weights(module)


def train_three_times(rank, train):
    return train(LINE, False), train(LINE, True), train(LINE | {"look_ahead": 0}, False)


@pytest.mark.processes
@pytest.mark.parametrize("train", [under_transformers, under_accelerate, under_lightning])
def test_ranks_look_ahead_stay_equal_and_resume_exactly(train):
    first, second = at_ranks(train_three_times, train)
    uninterrupted, resumed, without_look_ahead = first.found
    assert first.found == second.found
    assert uninterrupted == resumed != without_look_ahead
    assert first.warned == ""


def train_late(rank, train):
    Net.width = 512  # in this rank alone; smaller matrices are sent whole, and have no late directions
    late_line = LINE | {"codec": "lowrank:bits=1.5,wait=0.125"}
    return train(late_line, False), train(late_line, True), train(LINE | {"codec": "lowrank:bits=1.5"}, False)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("train", [under_transformers, under_accelerate, under_lightning])
def test_late_directions_are_saved_and_resumed(train):
    first, second = at_ranks(train_late, train)
    uninterrupted, resumed, prompt = first.found
    assert first.found == second.found
    assert uninterrupted == resumed != prompt
    assert first.warned == ""


def test_released_calls_get_no_look_ahead():
    assert check_options("sign", None, {}) == {"codec": "sign"}


def test_local_sgd_refuses_it():
    with pytest.raises(ValueError, match="leave every out"):
        check_options("lowrank", 5, {})


def attach_to_transformers():
    trainer = trainer_of(rows(64), None, max_steps=4, logging_steps=1)
    attachment = dance.attach(trainer)
    trainer.train()
    assert {"dance/compute_s", "dance/wait_s", "dance/speedup"} <= trainer.state.log_history[-1].keys()
    return attachment, trainer.model


def attach_to_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    attachment = dance.attach(accelerator)
    model = torch.nn.Linear(200, 100)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    for _ in range(4):
        optimizer.zero_grad()
        accelerator.backward(model(torch.randn(2, 200)).sum())
        optimizer.step()
    attachment.close()
    return attachment, model


def attach_to_lightning():
    trainer, module = lit(line=None, max_epochs=1)
    attachment = dance.attach(trainer)
    trainer.fit(module, torch.utils.data.DataLoader(rows(16), 2))
    return attachment, module


def train_as_recommended(rank, train):
    attachment, model = train()
    return attachment.stats(), weights(model)


@pytest.mark.processes
@pytest.mark.parametrize("train", [attach_to_transformers, attach_to_accelerate, attach_to_lightning])
def test_dance_attach_takes_each_trainer_and_reports(train):
    first, second = at_ranks(train_as_recommended, train)
    stats, trained_weights = first.found
    assert trained_weights == second.found[1]
    assert stats["codec"] == "lowrank:wait=auto"
    assert 0 < stats["progress"] <= stats["speedup"] < 2
    assert sum("optimizer.step() now keeps" in line for line in first.lines) == 1
    assert sum("over the whole run" in line for line in first.lines) == 1
