"""Programs that rely on what `attach` switches off: they work as without it, or are refused in time."""

from __future__ import annotations

import os
import random
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset
from trainers import (
    LINE,
    Net,
    arguments,
    at_ranks,
    lit,
    prepared,
    rows,
    take_step,
    trainer_of,
    weights,
)

from dance.integrations import agreement, attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def gathering(rank: int, how: str) -> list[Any]:
    from transformers import Trainer

    found, rank_value = [], torch.tensor([rank + 1.0])

    class Gathering(Trainer):
        def compute_loss(self, *args, **options):
            if how == "all_reduce":
                dist.all_reduce(total := rank_value.clone())
                found.append(total.item())
            else:
                found.append(getattr(self.accelerator, how)(rank_value).sum().item())
            return super().compute_loss(*args, **options)

    if how == "lightning":
        trainer, module = lit(
            step=lambda m: found.append(m.trainer.strategy.reduce(rank_value.clone(), None, "sum").item()),
            max_steps=4,
        )
        trainer.fit(module, DataLoader(rows(16), 2))
    else:
        trainer = Gathering(Net(), arguments(max_steps=4), train_dataset=rows(16))
        attach(trainer, **LINE)
        trainer.train()
    return found


@pytest.mark.parametrize("how", ["gather", "gather_for_metrics", "reduce", "all_reduce", "lightning"])
def test_a_collective_of_the_program_is_real(how: str) -> None:
    for rank in at_ranks(gathering, how):
        assert rank.found == [3.0] * 4


def like_diffusers(rank: int) -> Any:
    """As in diffusers' examples: rank 0 alone saves, with a hook that writes the model in its own format."""
    agreement.PATIENCE_S = 0.5
    accelerator, model, optimizer = prepared()
    saved = {}

    def save(models, states, folder):
        torch.save(models[0].state_dict(), f"{folder}/unet.pt")
        states.pop()

    def load(models, folder):
        models.pop().load_state_dict(torch.load(f"{folder}/unet.pt"))

    accelerator.register_save_state_pre_hook(save)
    accelerator.register_load_state_pre_hook(load)
    for step in range(1, 13):
        accelerator.gather(take_step(accelerator, model, optimizer, step))
        if step % 5 == 0 and accelerator.is_main_process:
            accelerator.save_state(f"checkpoint-{step}")
            saved[step] = weights(model)
    accelerator.wait_for_everyone()
    end = weights(model)
    accelerator.load_state("checkpoint-10")
    loaded = weights(model)
    for step in range(11, 15):
        take_step(accelerator, model, optimizer, step)
    accelerator.end_training()
    return saved, end, loaded, weights(model)


def test_a_script_that_saves_at_the_main_process_alone_trains_on_and_resumes() -> None:
    first, second = at_ranks(like_diffusers)
    assert first.found[1:] == second.found[1:]
    assert first.found[0][10] == first.found[2] != first.found[3]
    assert sum("not all ranks take part in save_state" in line for line in first.lines) == 1
    assert "rank 1 lacks its own state" in second.warned


class Average:
    """State of the program that differs between ranks."""

    value = 0.0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def resumed_apart(rank: int) -> Any:
    """Rank 1 comes too late to average, and its scheduler, counter and registered object are its own."""
    agreement.PATIENCE_S = 0.0
    ends = []
    for first in (1, 6):
        accelerator, model, optimizer = prepared()
        model.register_buffer("count", torch.tensor(0))
        schedule = accelerator.prepare(torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9))
        accelerator.register_for_checkpointing(average := Average())
        if first > 1:
            accelerator.load_state("saved")
        for step in range(first, 10):
            average.value += take_step(accelerator, model, optimizer, step).item()
            model.count += rank
            if step % 2 or rank:  # as after an overflow at one rank
                schedule.step()
            for turn in range(2) if step == 5 else ():
                if turn == rank:
                    accelerator.save_state("saved")
                dist.barrier()
        accelerator.wait_for_everyone()
        ends.append((weights(model), average.value, int(model.count), schedule.state_dict()))
    return ends


def test_a_resume_restores_all_that_differs_between_ranks() -> None:
    first, second = (rank.found for rank in at_ranks(resumed_apart))
    assert (first[0], second[0]) == (first[1], second[1])
    assert [one == two for one, two in zip(first[0], second[0], strict=True)] == [True, False, False, False]


def read(files: list[int]) -> Any:
    for count in files:
        yield from ({"x": each["x"].tolist(), "labels": each["labels"]} for each in rows(count, 100 * count))


def uneven_files() -> Any:
    import datasets

    os.environ["HF_DATASETS_CACHE"] = "cache"
    return datasets.IterableDataset.from_generator(read, gen_kwargs={"files": [3, 9]})


def streamed(rank: int, line: Any) -> Any:
    ends = {"eval_strategy": "epoch", "save_strategy": "epoch"}
    trainer = trainer_of(uneven_files(), line, uneven_files(), max_steps=9, **ends)
    trainer.train()
    return trainer.model.seen, trainer.predict(uneven_files()).label_ids.tolist()


def test_streams_with_files_of_unequal_length_give_the_batches_of_ddp() -> None:
    plain, attached = ([rank.found for rank in at_ranks(streamed, line)] for line in (None, LINE))
    assert attached == plain


def evaluated_in_a_loop(rank: int, own_data: bool | None) -> Any:
    accelerator, model, optimizer = prepared(LINE | {"own_data": own_data})
    loader = accelerator.prepare(DataLoader(uneven_files().with_format("torch"), 4))
    for step, _ in enumerate(loader):
        take_step(accelerator, model, optimizer, step)
    model.eval()
    ids = [each for batch in loader for each in accelerator.gather_for_metrics(batch["labels"]).tolist()]
    return step, ids, weights(model)


@pytest.mark.parametrize("own_data", [None, False])
def test_a_loop_evaluates_the_shared_model_on_each_example_of_a_stream_once(own_data: bool | None) -> None:
    first, second = at_ranks(evaluated_in_a_loop, own_data)
    assert first.found == second.found
    assert first.found[:2] == (1, [*range(300, 303), *range(900, 909)])
    assert first.warned == ""


class Stream(IterableDataset):
    def __init__(self, examples: Any, shuffles: bool = False) -> None:
        self.examples, self.shuffles = examples, shuffles

    def __iter__(self):
        return iter(
            random.Random().sample(self.examples, len(self.examples)) if self.shuffles else self.examples
        )


def on_streams(rank: int, kind: str) -> Any:
    data = {"own": Stream(rows(8, 100 * rank)), "used up": Stream(iter(rows(16)))}.get(
        kind, Stream(rows(8), True)
    )
    own_data = {"shuffled and whole": True, "used up": False}.get(kind)
    trainer = trainer_of(data, LINE | {"own_data": own_data}, max_steps=4)
    with pytest.raises(ValueError, match="own_data=True") if kind == "shuffled" else nullcontext():
        trainer.train()
    if kind == "own":
        with pytest.raises(ValueError, match="set save_strategy='steps'"):
            trainer_of(data, max_steps=4, save_strategy="epoch").train()
    return trainer.model.seen[True]


def test_no_example_of_a_stream_is_dropped() -> None:
    def seen(kind: str) -> list[int]:
        ranks = at_ranks(on_streams, kind)
        assert [each.warned for each in ranks] == ["", ""]
        return sorted(each for rank in ranks for each in rank.found)

    assert seen("own") == [*range(8), *range(100, 108)]
    assert seen("used up") == [*range(16)]
    assert seen("shuffled and whole") == sorted([*range(8)] * 2)
    assert seen("shuffled") == []


def on_own_data(rank: int, library: str, line: Any, sizes: list[int]) -> Any:
    """Ranks with equal sizes have the same data."""
    data = rows(sizes[rank], 100 * sizes[rank])
    if library == "lightning":
        trainer, module = lit(line=line, max_epochs=1, devices=len(sizes))
        trainer.fit(module, DataLoader(data, 2, shuffle=True), DataLoader(data, 2))
        return module.net.seen[True], module.net.seen[False], weights(module)
    if library == "transformers":
        trainer = trainer_of(data, line, num_train_epochs=1)
        trainer.train()
        return trainer.model.seen[True], trainer.predict(data).label_ids.tolist(), weights(trainer.model)
    accelerator, model, optimizer = prepared(line)
    loader, seen = accelerator.prepare(DataLoader(data, 2, shuffle=True)), []
    for step, batch in enumerate(loader):
        take_step(accelerator, model, optimizer, step)
        seen += batch["labels"].tolist()
    model.eval()
    ids = [each for batch in loader for each in accelerator.gather_for_metrics(batch["labels"]).tolist()]
    return seen, ids, weights(model)


@pytest.mark.parametrize(
    ("library", "line", "sizes"),
    [
        *((library, LINE, [5, 14, 14]) for library in ("transformers", "accelerate", "lightning")),
        ("transformers", {"codec": "int8"}, [11, 4]),
    ],
)
def test_sites_train_and_evaluate_on_all_of_their_own_data(library: str, line: Any, sizes: list[int]) -> None:
    ranks = at_ranks(on_own_data, library, line, sizes, world=len(sizes))
    trained, evaluated, ends = zip(*(rank.found for rank in ranks), strict=True)
    ids = sorted({100 * size + index for size in sizes for index in range(size)})
    assert sorted({*chain(*trained)}) == ids
    assert len({*map(len, trained)}) == 1
    assert sorted(chain(*evaluated) if library == "lightning" else evaluated[0]) == ids
    assert all(each == ends[0] for each in ends)
    assert any("different datasets" in line for line in ranks[0].lines)


class Augmented(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return {"x": torch.randn(8) * random.random(), "labels": index}


def augmented(rank: int) -> Any:
    trainer = trainer_of(Augmented(), num_train_epochs=1, data_seed=0, seed=rank)
    trainer.train()
    with pytest.raises(ValueError, match="differ in max_steps: 3, 4; set it alike"):
        trainer_of(Augmented(), max_steps=3 + rank).train()
    return trainer.model.seen[True]


def test_random_augmentation_is_not_taken_for_own_data_and_unequal_schedules_are_refused() -> None:
    assert sorted(each for rank in at_ranks(augmented) for each in rank.found) == [*range(8)]


def on_two_disks(rank: int, library: str) -> Any:
    from accelerate.utils import ProjectConfiguration

    if library == "transformers":
        more = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 2}
        trainer_of(rows(16), folder=f"disk{rank}", max_steps=10, **more).train()
    else:
        project = ProjectConfiguration(f"disk{rank}", automatic_checkpoint_naming=True, total_limit=2)
        accelerator, *others = prepared(project_config=project)
        for step in range(5):
            take_step(accelerator, *others, step)
            accelerator.save_state()
    return sorted(each.name for each in Path(f"disk{rank}").rglob("checkpoint[-_]*"))


@pytest.mark.parametrize("library", ["transformers", "accelerate"])
def test_every_machine_keeps_only_the_last_checkpoints(library: str) -> None:
    first, second = (rank.found for rank in at_ranks(on_two_disks, library))
    assert (len(first), first) == (2, second)


def with_other_weights_at_the_end(rank: int, how: str) -> Any:
    from lightning.pytorch.callbacks import WeightAveraging
    from schedulefree import AdamWScheduleFree

    if how == "weight averaging":
        trainer, module = lit(WeightAveraging(), max_steps=7)
        trainer.fit(module, DataLoader(rows(32), 2))
        return [weights(module)] * 2
    if how == "accelerate":
        accelerator, model, optimizer = prepared({"every": 4}, AdamWScheduleFree)
        optimizer.train()
        for step in range(8):
            take_step(accelerator, model, optimizer, step)
        optimizer.eval()
        return [weights(model)] * 2
    ends = []
    for checkpoint in (None, "out/checkpoint-6"):
        more = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 6}
        trainer = trainer_of(
            rows(32), {"every": 4}, rows(4), max_steps=8, optim="schedule_free_adamw", **more
        )
        trainer.train(checkpoint)
        ends.append(weights(trainer.model))
        dist.barrier()
    return ends


@pytest.mark.parametrize("how", ["transformers", "accelerate", "weight averaging"])
def test_ranks_end_with_one_model_when_the_weights_are_swapped_for_evaluation(how: str) -> None:
    first, second = (rank.found for rank in at_ranks(with_other_weights_at_the_end, how))
    assert first == second == [first[0]] * 2


def with_another_version(rank: int) -> Any:
    import transformers

    transformers.__version__ = "4.57.1"
    trainer_of(rows(4))
    del transformers.Trainer._load_optimizer_and_scheduler
    trainer = trainer_of(rows(4), None)
    before = [dict(vars(trainer)), dict(vars(trainer.accelerator)), [*trainer.callback_handler.callbacks]]
    with pytest.raises(ValueError, match=r"4\.57\.1 lacks _load_optimizer_and_scheduler.*compress_all"):
        attach(trainer, **LINE)
    assert before == [vars(trainer), vars(trainer.accelerator), trainer.callback_handler.callbacks]
    transformers.Trainer._load_optimizer_and_scheduler = None
    trainer.accelerator.state.distributed_type = type(trainer.accelerator.distributed_type).DEEPSPEED
    with pytest.raises(ValueError, match=r"got DEEPSPEED; .*compress_all.*dance run"):
        attach(trainer, **LINE)


def test_an_untested_version_warns_and_a_missing_method_is_refused_with_nothing_changed() -> None:
    assert "transformers 4.57.1 is not tested" in at_ranks(with_another_version)[0].warned


def logged(rank: int, library: str, line: Any) -> Any:
    """Returns what TensorBoard has got."""
    from lightning.pytorch.loggers import TensorBoardLogger
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    if library == "transformers":
        trainer_of(rows(32), line, max_steps=8, logging_steps=4, report_to=["tensorboard"]).train()
    elif library == "lightning":
        trainer, module = lit(line=line, max_steps=8, log_every_n_steps=4, logger=TensorBoardLogger("out"))
        trainer.fit(module, DataLoader(rows(32), 2))
    else:
        accelerator, *others = prepared(line, log_with="tensorboard", project_dir="out")
        accelerator.init_trackers("run")
        for step in range(8):
            accelerator.log({"loss": take_step(accelerator, *others, step).item()}, step)
        accelerator.end_training()
    if rank:
        return None
    events = EventAccumulator(str(next(Path("out").rglob("events.*")))).Reload()
    found = {tag: events.Scalars(tag)[-1].value for tag in events.Tags()["scalars"]}
    found |= dict.fromkeys(events.Tags()["tensors"])
    return {tag.split("dance/")[1].split("/")[0]: each for tag, each in found.items() if "dance/" in tag}


@pytest.mark.parametrize("library", ["transformers", "accelerate", "lightning"])
def test_the_log_and_two_lines_tell_what_is_sent(library: str) -> None:
    first, second = at_ranks(logged, library, LINE)
    assert {"bytes_sent", "wait_s", "link_mbps", "drift"} < first.found.keys()
    assert ("codec" in first.found) == (library != "lightning")
    assert first.found["ddp_bytes"] == 8 * 4 * 280  # steps, and the float32 parameters of Net
    start, end = first.lines
    assert "2 ranks average 280 parameters every 4 steps, with codec eden:bits=2" in start
    assert "where DDP would have sent 8.96 kB" in end
    assert (second.lines, first.warned) == ([], "")


def test_compressed_gradients_are_logged_too() -> None:
    first, _ = at_ranks(logged, "transformers", {"codec": "int8", "min_bytes": 0})
    assert 0 < first.found["bytes_sent"] < first.found["ddp_bytes"]
    assert "in every step, with codec int8" in first.lines[0]


def with_rate(library: str, factor: float, line: Any) -> Any:
    def adam(parameters: Any, lr: float) -> Any:
        return torch.optim.Adam(parameters, factor * lr)

    if library == "transformers":
        more = {"learning_rate": factor * 0.01, "lr_scheduler_type": "constant"}
        (trainer := trainer_of(rows(32), line, max_steps=8, **more)).train()
        return weights(trainer.model)
    if library == "lightning":
        trainer, module = lit(line=line, optimizer=adam, max_steps=8)
        trainer.fit(module, DataLoader(rows(32), 2))
        return weights(module)
    accelerator, model, optimizer = prepared(line, adam)
    for step in range(8):
        take_step(accelerator, model, optimizer, step)
    accelerator.attached.sync()
    return weights(model)


def scaled_or_by_hand(rank: int, library: str, by_hand: bool) -> Any:
    return with_rate(library, 2**0.5, LINE) if by_hand else with_rate(library, 1.0, LINE | {"scale_lr": True})


@pytest.mark.parametrize("library", ["transformers", "accelerate", "lightning"])
def test_scale_lr_gives_the_bits_of_a_rate_that_was_raised_by_hand(library: str) -> None:
    scaled, by_hand = (at_ranks(scaled_or_by_hand, library, each) for each in (False, True))
    assert scaled[0].found == scaled[1].found == by_hand[0].found != weights(Net())
    assert "scale_lr raises the learning rate" in scaled[0].lines[0]


def _not_distributed(rank, library, remedy):
    from accelerate import Accelerator

    attach_trainer = {
        "transformers": lambda: trainer_of(rows(4), use_cpu=False, ddp_backend=None),
        "lightning": lambda: lit(devices=1, strategy="auto"),
        "accelerate": lambda: attach(Accelerator(), **LINE),
    }[library]
    with pytest.raises(ValueError, match=f"each would train alone.*{remedy}"):
        attach_trainer()


@pytest.mark.skipif(torch.cuda.is_available(), reason="with a GPU these trainers are distributed")
@pytest.mark.parametrize(
    ("library", "remedy"),
    [("transformers", "use_cpu=True"), ("accelerate", " cpu=True"), ("lightning", "strategy='ddp'")],
)
def test_a_trainer_that_ignores_the_launcher_is_refused(library, remedy):
    at_ranks(_not_distributed, library, remedy)
