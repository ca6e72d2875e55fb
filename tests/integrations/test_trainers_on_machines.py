"""`dance.attach(trainer, members=...)`: seeds, schedules, data, tokens and evaluations are as under DDP."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
import torch
from processes import wait_for
from torch import nn
from trainer_nodes import direct, run_machines
from trainers import Net, arguments, rows, weights

import dance

pytestmark = [pytest.mark.processes, pytest.mark.slow]
STEPS, KILLED_IN, AWAITED_IN = 12, 3, 6


class Tokens(nn.Module):
    main_input_name = "input_ids"

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(
            nn.Embedding(240, 32), nn.Flatten(), nn.BatchNorm1d(96), nn.Linear(96, 48)
        )
        self.seen = []

    def forward(self, input_ids, labels):
        self.seen += input_ids[:, 0].tolist() if self.training else []
        return {"loss": (self.layers(input_ids) - 1).square().mean()}


def with_trainer(rank, older=False, victim=None, returns=False, **more):
    from transformers import Trainer, TrainerCallback

    class Fate(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if (rank, state.global_step) == (victim, KILLED_IN):
                os.kill(os.getpid(), signal.SIGKILL)
            trainer.accelerator.check_trigger()
            if returns and rank == 0 and state.global_step == AWAITED_IN:
                Path("awaited").touch()
                wait_for(lambda: "copies the state" in Path("log1").read_text())
            elif returns and rank == 0 and state.global_step > AWAITED_IN:
                wait_for(lambda: 1 in (*members.waiting(), *members.training()))

    members = dance.Members.from_env() if older else dance.Members.per_machine(timeout_s=20.0)
    batch_size, accumulation = (2, 3) if members.node else (4, 1)
    options = {"per_device_train_batch_size": batch_size, "gradient_accumulation_steps": accumulation}
    options |= {"max_steps": STEPS, "eval_strategy": "steps", "eval_steps": 1, "logging_steps": 1}
    args = arguments(ddp_backend=None, include_num_input_tokens_seen=True, **options | more)
    data = [{"input_ids": torch.full((3,), index), "labels": 0} for index in range(240)]
    trainer = Trainer(Tokens(), args, None, data, data[:8], callbacks=[Fate()])
    attach = dance.integrations.attach if older else dance.attach
    attach(trainer, members=members, codec="lowrank:bits=1" if older else "lowrank:bits=1,wait=0.25")
    try:
        trainer.train(resume_from_checkpoint="save_steps" in more or None)
    except dance.PeerError:
        if victim is None or members.node == 0:
            raise
        os._exit(0)
    history = trainer.state.log_history
    return {
        "weights": weights(trainer.model),
        "tokens": trainer.state.num_input_tokens_seen,
        "losses": {entry["step"]: entry["eval_loss"] for entry in history if "eval_loss" in entry},
        "training_losses": {entry["step"]: entry["loss"] for entry in history if "loss" in entry},
        "seen": trainer.model.seen,
        "logged": set().union(*history),
    }


@pytest.mark.parametrize("older", [False, True])
def test_trainers_count_all_tokens_read_other_examples_and_evaluate_alike(older):
    sizes = (1, 1) if older else (1, 2)
    results = direct(run_machines, with_trainer, sizes, {"older": older})
    seen = [example for result in results for example in result["seen"]]
    assert len(set(seen)) == len(seen) == STEPS * (4 + sizes[1] * 6)
    for result in results:
        assert result["tokens"] == 3 * len(seen)
        assert (result["weights"], result["losses"]) == (results[0]["weights"], results[0]["losses"])
    assert older or "dance/speedup" in results[0]["logged"]


def read_data(rank, kind):
    from test_own_data import Stream
    from transformers import Trainer

    members = dance.Members.per_machine(timeout_s=20.0)
    data = Stream(rows(48)) if kind == "stream" else rows(8 + 8 * members.node, 100 * members.node)
    length = {"max_steps": 6} if kind == "stream" else {"num_train_epochs": 2}
    trainer = Trainer(Net(), arguments(**length), None, data)
    dance.attach(trainer, members=members)
    trainer.train()
    return trainer.model.seen[True]


def test_machines_of_several_ranks_divide_a_stream():
    seen = direct(run_machines, read_data, (2, 2), {"kind": "stream"})
    assert sorted(label for labels in seen for label in labels) == list(range(48))


def read_stream_unequally(rank):
    from test_own_data import Stream
    from transformers import Trainer

    members = dance.Members.from_env(timeout_s=20.0)
    args = arguments(max_steps=2, ddp_backend=None, per_device_train_batch_size=2 + rank)
    trainer = Trainer(Net(), args, None, Stream(rows(48)))
    dance.attach(trainer, members=members)
    with pytest.raises(ValueError, match="would train on equal examples"):
        trainer.train()


def test_a_stream_in_unequal_batches_is_refused():
    direct(run_machines, read_stream_unequally, (1, 1), {})


def test_each_machine_reads_all_of_its_own_data_in_the_epochs_of_the_largest():
    first, second, third = direct(run_machines, read_data, (2, 1), {"kind": "own"})
    assert sorted(first + second) == sorted(8 * [*range(8)])
    assert sorted(third) == sorted(2 * [*range(100, 116)])


def read_pairs(rank):
    from transformers import Trainer

    class Pairs(torch.utils.data.SequentialSampler):
        """Stands for a sampler that puts the examples of a class into one batch."""

    class InPairs(Trainer):
        def _get_train_sampler(self, dataset):
            return Pairs(dataset)

    members = dance.Members.per_machine(timeout_s=20.0)
    trainer = InPairs(Net(), arguments(num_train_epochs=1), None, rows(8))
    dance.attach(trainer, members=members)
    trainer.train()
    return trainer.model.seen[True]


def test_the_batches_of_a_custom_sampler_are_those_of_ddp():
    assert direct(run_machines, read_pairs, (1, 1), {}) == [[0, 1, 4, 5], [2, 3, 6, 7]]


def refuse_own_data(rank):
    from accelerate import Accelerator
    from transformers import Trainer

    members = dance.Members.per_machine()
    with pytest.raises(ValueError, match=r"despite own_data=True.*from_env"):
        dance.integrations.attach(Accelerator(cpu=True), members=members, own_data=True)
    trainer = Trainer(Net(), arguments(max_steps=1), None, rows(8, rank))
    dance.attach(trainer, members=members)
    with pytest.raises(ValueError if rank else dance.PeerError, match="own_data=False" if rank else None):
        trainer.train()


def test_the_ranks_of_a_machine_cannot_have_data_of_their_own():
    direct(run_machines, refuse_own_data, (2,), {})


def lose_and_return(launcher):
    saving = {"save_strategy": "steps", "save_steps": 2, "load_best_model_at_end": True}
    saving |= {"max_steps": -1, "num_train_epochs": STEPS / 15}  # 240 examples, 16 in a step
    saving |= {"eval_steps": 2}
    launcher.start_machines(with_trainer, [0, 1], (1, 2), victim=2, returns=True, **saving)
    launcher.wait_for_file("awaited")
    launcher.join(1, 2)
    launcher.start_machines(with_trainer, [1], (1, 2), **saving)
    return launcher.join(0, 1, 2)


def test_a_machine_of_trainers_returns_with_its_older_checkpoint():
    first, *returned = direct(lose_and_return)
    for result in returned:
        assert 0 < len(result["seen"]) <= 6 * (STEPS - AWAITED_IN)
        assert (result["weights"], result["tokens"]) == (first["weights"], first["tokens"])
        assert result["losses"][STEPS] == first["losses"][STEPS]


def return_between_logs(launcher):
    options = {"learning_rate": 0.0, "logging_steps": STEPS, "eval_strategy": "no"}
    launcher.start_machines(with_trainer, [0, 1], (1, 2), victim=2, returns=True, **options)
    launcher.wait_for_file("awaited")
    launcher.join(1, 2)
    launcher.start_machines(with_trainer, [1], (1, 2), **options)
    results = launcher.join(0, 1, 2)
    launcher.renew_store()
    return results, run_machines(launcher, with_trainer, (1, 2), options)


def test_the_mean_loss_of_the_ranks_survives_a_machine_that_returns_between_two_logs():
    results, unbroken = direct(return_between_logs)
    for result in results:
        assert result["training_losses"] == results[0]["training_losses"]
        # The weights stay, so only the batches differ.
        assert result["training_losses"] == pytest.approx(unbroken[0]["training_losses"], rel=0.1)


def resume(launcher):
    saving = {"save_strategy": "steps", "save_steps": 7}
    whole = run_machines(launcher, with_trainer, (2, 1), saving)
    for path in Path("out").glob(f"**/checkpoint-{STEPS}/trainer_state.json"):
        path.unlink()
    launcher.renew_store()
    return whole, run_machines(launcher, with_trainer, (2, 1), saving)


def test_machines_of_trainers_resume_bit_for_bit():
    for whole, resumed in zip(*direct(resume), strict=True):
        assert resumed["seen"] == whole["seen"][len(whole["seen"]) // STEPS * 7 :]
        assert (resumed["weights"], resumed["tokens"]) == (whole["weights"], whole["tokens"])


def with_accelerate(rank, attaches_first):
    from accelerate import Accelerator
    from accelerate.utils import set_seed

    members = dance.Members.per_machine()
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    attached = dance.attach(accelerator, members=members) if attaches_first else None
    set_seed(42, device_specific=True)
    noise = torch.randn(3).tolist()
    model = Net()
    nn.init.normal_(next(model.parameters()))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS * accelerator.num_processes)
    attached = attached or dance.attach(accelerator, members=members)
    loaders = [torch.utils.data.DataLoader(rows(size), shuffle=True) for size in (90, 7)]
    model, optimizer, scheduler, loader, held_out = accelerator.prepare(model, optimizer, scheduler, *loaders)
    first_weights = weights(model)
    rates = []
    for batch in attached.batches(loader, STEPS):
        with accelerator.accumulate(model):
            rates.append(scheduler.get_last_lr()[0])
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    accelerator.save_state("saved")
    accelerator.end_training()
    return noise, model.seen[True], (first_weights, weights(model), rates[::2], len(list(held_out)))


@pytest.mark.parametrize("attaches_first", [False, True])
def test_accelerate_has_the_seeds_and_the_schedule_of_ddp(attaches_first):
    results = direct(run_machines, with_accelerate, (2, 1), {"attaches_first": attaches_first})
    noises, seen, shared = zip(*results, strict=True)
    assert len(set(map(tuple, noises))) == 3
    assert len(set().union(*seen)) == 3 * 2 * STEPS
    assert shared[0] == shared[1] == shared[2]
    assert shared[0][2:] == (pytest.approx([0.1 * (1 - step / STEPS) for step in range(STEPS)]), 3)
