"""Ranks, collectives and epochs of trainers after `Members.per_machine()`. Plain DDP is the oracle."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.utils.data import DataLoader
from trainer_nodes import direct, run_machines
from trainers import Net, arguments, llama, rows, weights

import dance
import dance.distributed as dd

pytestmark = [pytest.mark.processes, pytest.mark.slow]
KEPT_OBJECTS = []  # plain DDP can deadlock if it is freed after its group


def compare(launcher, script, options, sizes=(2, 1)):
    launcher.is_torchrun = True
    expected = run_machines(launcher, script, sizes, options | {"under_ddp": True})
    launcher.renew_store()
    return expected, run_machines(launcher, script, sizes, options | {"under_ddp": False})


def make_calls(accelerator, rank):
    total = torch.tensor(rank + 1)
    results = [accelerator.reduce(total, "sum").item(), accelerator.gather(total).tolist()]
    dist.all_reduce(total)
    if rank == 1:
        accelerator.set_trigger()
    accelerator.wait_for_everyone()
    return [*results, total.item(), accelerator.check_trigger(), dist.get_rank()]


def prepare(under_ddp=False):
    from accelerate import Accelerator

    members = None if under_ddp else dance.Members.per_machine(timeout_s=20.0)
    accelerator = Accelerator(cpu=True)
    attached = None if under_ddp else dance.attach(accelerator, members=members)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loader = DataLoader(torch.arange(11.0)[:, None], 2, shuffle=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 2 * len(loader))
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    KEPT_OBJECTS.append(model)

    def learn(batch):
        accelerator.backward(model(batch).mean())
        optimizer.step()
        scheduler.step()
        return scheduler.get_last_lr()

    return accelerator, attached, loader, learn


def evaluate(accelerator, loader):
    return sorted(torch.cat([accelerator.gather_for_metrics(batch) for batch in loader]).flatten().tolist())


def with_sharded_loaders(rank, under_ddp):
    accelerator, attached, loader, learn = prepare(under_ddp)
    results = [make_calls(accelerator, rank)]
    for batch in [*loader, *loader] if under_ddp else attached.batches(loader, 2 * len(loader)):
        results += [learn(batch), make_calls(accelerator, rank)]
    return results, evaluate(accelerator, loader)


def test_accelerate_has_the_collectives_and_the_lengths_of_ddp():
    expected, results = direct(compare, with_sharded_loaders, {})
    assert results == expected


def with_habits_of_single_processes(rank):
    from accelerate.utils import broadcast_object_list, gather_object

    accelerator, attached, loader, learn = prepare()
    for batch in attached.batches(loader, 2):
        learn(batch)
        if accelerator.is_main_process:
            assert accelerator.gather(torch.ones(1)).tolist() == [1]
            assert accelerator.reduce(torch.ones(1), "sum") == 1
            assert gather_object([5]) == [5]
            accelerator.save_state("saved")
        accelerator.wait_for_everyone()
        if rank == 2:  # as at a machine that resumes while the others train
            assert broadcast_object_list(["saved"]) == ["saved"]
        accelerator.wait_for_everyone()
        assert evaluate(accelerator, loader) == list(range(11))
        assert gather_object([5]) == [5] * 3
    if accelerator.is_local_main_process:
        state = {name: torch.ones(1) for name in "abc"}
        dcp.save(state, checkpoint_id=f"now{rank}")
        dcp.async_save(state, checkpoint_id=f"later{rank}").result()
        for folder in ("now", "later"):
            dcp.load(state, checkpoint_id=f"{folder}{rank}", no_dist=True)
        accelerator.wait_for_everyone()
    accelerator.end_training()
    accelerator.wait_for_everyone()


@pytest.mark.released
def test_calls_at_some_ranks_keep_their_results():
    direct(run_machines, with_habits_of_single_processes, (2, 1), {})


def count_and_save(rank):
    accelerator, attached, loader, learn = prepare()
    for batch in attached.batches(loader, 1):
        learn(batch)
    num_batches = torch.tensor(float(len(list(loader))))
    accelerator.check_trigger()
    dd.all_reduce(num_batches, codec="int8")
    assert dd.stats()["calls"] == 1
    for codec in ("int8", "auto"):
        values = torch.arange(float(1 << 18))
        dd.all_reduce(values, codec=codec)
        assert values.equal(2 * torch.arange(float(1 << 18)))
    assert list(dd.links()) == [1 - rank]
    if rank == 1:
        saved = dance.elastic.Checkpoints("saved", model=nn.Linear(1, 1))
        saved.save(3)
        assert saved.resume() == 3
    return num_batches.item()


def test_dance_works_in_its_default_group():
    assert direct(run_machines, count_and_save, (1, 1), {}) == [6, 6]


def make_trainer(under_ddp, callback, max_steps=-1, **options):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer

    members = None if under_ddp else dance.Members.per_machine(timeout_s=20.0)
    args = arguments(max_steps=max_steps, per_device_train_batch_size=2, logging_steps=1, **options)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=4, n_embd=8, n_layer=1, n_head=1))
    data = [dict.fromkeys(("input_ids", "labels"), torch.full((4,), index)) for index in range(17)]
    trainer = Trainer(model, args, None, data, data[:2], callbacks=[callback])
    KEPT_OBJECTS.append(trainer)
    if not under_ddp:
        dance.attach(trainer, members=members)
    return trainer


def ask_trainer(trainer, rank):
    from accelerate.utils import gather_object

    ranks = [trainer.args.world_size, trainer.args.process_index, trainer.accelerator.num_processes]
    return ranks, gather_object([rank]), make_calls(trainer.accelerator, rank)


def count_in_epochs(rank, under_ddp, **options):
    from transformers import TrainerCallback

    class Calls(TrainerCallback):
        def on_log(self, *_, logs, **_objects):
            results.append((logs.get("learning_rate"), ask_trainer(trainer, rank)))

    results = []
    options |= {"num_train_epochs": 1.5, "gradient_accumulation_steps": 2, "lr_scheduler_type": "linear"}
    trainer = make_trainer(under_ddp, Calls(), **options)
    return ask_trainer(trainer, rank), trainer.train().global_step, results, ask_trainer(trainer, rank)


@pytest.mark.parametrize("drops_last", [False, True])
def test_a_trainer_has_the_steps_rates_and_collectives_of_ddp(drops_last):
    expected, results = direct(compare, count_in_epochs, {"dataloader_drop_last": drops_last})
    assert results == expected


def gather_in_loss(rank, under_ddp):
    from transformers import Trainer

    class Gathering(Trainer):
        def compute_loss(self, model, inputs, *args, **kwargs):
            labels = self.accelerator.gather(inputs["labels"][:, -1] * 0 + rank)
            seen.append((self.args.world_size, labels.tolist()))
            return super().compute_loss(model, inputs, *args, **kwargs)

    seen = []
    members = None if under_ddp else dance.Members.per_machine(timeout_s=20.0)
    options = {"optim": "sgd", "max_grad_norm": 0.0, "train_sampling_strategy": "sequential"}
    data = [dict.fromkeys(("input_ids", "labels"), torch.arange(4) + index) for index in range(24)]
    trainer = Gathering(llama(), arguments(max_steps=4, logging_steps=2, **options), None, data)
    KEPT_OBJECTS.append(trainer)
    if not under_ddp:
        dance.attach(trainer, members=members, codec="none", look_ahead=0)
    trainer.train()
    losses = [entry.get("loss", entry.get("train_loss")) for entry in trainer.state.log_history]
    return seen, trainer.state.total_flos, losses + weights(trainer.model)


def test_a_trainer_has_the_ranks_of_ddp_in_its_loss_and_logs_their_mean():
    for expected, result in zip(*direct(compare, gather_in_loss, {}, (1, 1)), strict=True):
        assert result[:2] == expected[:2]
        assert result[2] == pytest.approx(expected[2], abs=1e-5)  # float32 sums of values below 4


def count_exchanges(rank):
    import datasets
    import tokenizers
    import trl
    from transformers import PreTrainedTokenizerFast, TrainerCallback

    class Counter(TrainerCallback):
        def on_step_end(self, *_, **_objects):
            counts.append(exchange.call_count)

    counts = []
    members = dance.Members.per_machine(timeout_s=20.0)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(32)}, "0"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1", pad_token="0")
    args = arguments(kind=trl.SFTConfig, max_steps=3, bf16=False, include_num_input_tokens_seen=True)
    data = datasets.Dataset.from_dict({"input_ids": [[2, 3, 4]] * 16})
    trainer = trl.SFTTrainer(llama(), args, None, data, processing_class=tokenizer, callbacks=[Counter()])
    dance.attach(trainer, members=members)
    board = dist.group.WORLD.board
    with mock.patch.object(board, "exchange", wraps=board.exchange) as exchange:
        trainer.train()
    return counts, trainer.state.num_input_tokens_seen


def test_a_step_without_a_log_does_not_wait_for_the_store():
    pytest.importorskip("trl")
    assert direct(run_machines, count_exchanges, (1, 1), {}) == [([0, 0, 0], 3 * 2 * 2 * 3)] * 2


def split_generations(rank):
    from transformers import Trainer

    members = dance.Members.per_machine()
    args = arguments(max_steps=1)
    args.num_generations = 4  # as in the arguments of GRPO
    with pytest.raises(ValueError, match="a multiple of num_generations"):
        dance.attach(Trainer(Net(), args, None, rows(8)), members=members)


def test_a_group_of_generations_must_not_span_ranks():
    direct(run_machines, split_generations, (1,), {})


def load_best_model(rank):
    from transformers import TrainerCallback

    class Scores(TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, model, **_):
            metrics["eval_loss"] = abs(state.global_step - 2)
            history.append(weights(model))
            control.should_save = rank == 2 or state.global_step != 2  # as if machine 0 were away

    history = []
    options = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1}
    trainer = make_trainer(False, Scores(), num_train_epochs=1, load_best_model_at_end=True, **options)
    trainer.train()
    assert weights(trainer.model) == history[1] != history[2]
    assert trainer.is_world_process_zero() == trainer.args.should_save == (rank == 0)
    trainer.save_model(f"final{rank}")
    return Path(f"final{rank}/model.safetensors").exists()


def test_all_ranks_get_the_best_model_and_the_main_process_saves_it():
    assert direct(run_machines, load_best_model, (2, 1), {}) == [True, False, False]


def predict_with_further_trainer(rank):
    from transformers import Trainer, TrainerCallback

    trainer = make_trainer(False, TrainerCallback(), num_train_epochs=0.2)
    trainer.train()
    copies = [torch.tensor(-1) for _ in range(trainer.args.world_size)]
    dist.all_gather(copies, torch.tensor(rank))
    assert copies[trainer.args.process_index] == rank
    further = Trainer(trainer.model, arguments())
    if rank == 0:
        assert further.predict(trainer.train_dataset).label_ids[:, 0].tolist() == list(range(17))
    assert trainer.predict(trainer.train_dataset).label_ids[:, 0].tolist() == list(range(17))
    trainer.save_model(f"final{rank}")
    return Path(f"final{rank}/model.safetensors").exists()


@pytest.mark.released
def test_a_further_trainer_is_a_single_process():
    assert direct(run_machines, predict_with_further_trainer, (1, 1), {}) == [True, False]


def gather_in_further_trainer(rank):
    from transformers import Trainer, TrainerCallback

    class Gathering(Trainer):
        def compute_loss(self, model, inputs, *args, **kwargs):
            copies = [torch.tensor([-1]) for _ in range(self.args.world_size)]
            joined = torch.cat(copies)
            dist.all_gather(copies, torch.tensor([rank]))
            dist.all_gather_into_tensor(joined, torch.tensor([rank]))
            seen.append((torch.cat(copies).tolist(), joined.tolist()))
            return super().compute_loss(model, inputs, *args, **kwargs)

    seen = []
    trainer = make_trainer(False, TrainerCallback(), max_steps=1)
    trainer.train()
    if rank == 0:
        Gathering(trainer.model, arguments(max_steps=1), None, trainer.train_dataset).train()
    return seen


def test_a_further_trainer_gathers_only_its_own_values():
    assert direct(run_machines, gather_in_further_trainer, (1, 1), {}) == [[([0], [0])], []]


def evaluate_in_other_ways(rank):
    from transformers import Trainer, TrainerCallback

    trainer = make_trainer(False, TrainerCallback(), max_steps=1)
    trainer.train()
    expected_loss = trainer.evaluate()["eval_loss"]
    output = trainer.evaluation_loop(trainer.get_eval_dataloader(), "evaluation")
    assert output.metrics["eval_loss"] == pytest.approx(expected_loss)
    for loader in (trainer.get_eval_dataloader, trainer.get_test_dataloader):
        labels = (batch["labels"][:, 0] for batch in loader(trainer.train_dataset))
        assert evaluate(trainer.accelerator, labels) == list(range(17))
    shard = trainer.accelerator.prepare(DataLoader(range(7), 2))
    assert evaluate(trainer.accelerator, shard) == list(range(7))
    further = Trainer(trainer.model, trainer.args)
    if rank == 0:
        assert further.predict(trainer.train_dataset).label_ids[:, 0].tolist() == list(range(17))
    assert trainer.args.world_size == 2


def test_an_evaluation_loop_and_a_trainer_with_the_same_arguments_count_each_example_once():
    direct(run_machines, evaluate_in_other_ways, (1, 1), {})


def sum_after_steps(rank):
    from transformers import TrainerCallback

    trainer = make_trainer(False, TrainerCallback(), max_steps=2)
    trainer.train()
    total = torch.tensor(rank + 1)
    dist.all_reduce(total)
    return [dist.get_rank(), total.item()]


def test_a_trainer_with_max_steps_has_the_ranks_of_ddp():
    assert direct(run_machines, sum_after_steps, (1, 1), {}) == [[0, 3], [1, 3]]
