"""Under any trainer each example counts once, ``model.module`` exists, and one process is main."""

from __future__ import annotations

import copy
import os
import pickle
import signal
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from test_own_data import GRADIENTS, Stream
from torch.utils.data import DataLoader
from trainer_nodes import direct, run_machines
from trainers import LINE, Net, arguments, at_ranks, lit, prepared, rows, trainer_of, weights

import dance

pytestmark = [pytest.mark.processes, pytest.mark.slow]
NAMES = list(Net().state_dict())
ENTRANCES = [
    "attach per_machine",
    "attach from_env",
    "gradients per_machine",
    "gradients from_env",
    "every per_machine",
    "every from_env",
]


def make_members(entrance):
    return getattr(dance.Members, entrance.split()[1])(timeout_s=20.0)


def attach(trainer, members, entrance):
    if entrance.startswith("attach"):
        return dance.attach(trainer, members=members)
    every = 2 if entrance.startswith("every") else None
    return dance.integrations.attach(trainer, "int8", every=every, members=members)


def read_labels(accelerator, loader):
    return torch.cat([accelerator.gather_for_metrics(batch["labels"]) for batch in loader]).tolist()


# ------------------------------------------------------------------------------------------------- Accelerate


def run_loop(rank, entrance, kind=list, own_loop=False, victim=None, resumes=False):
    from accelerate import Accelerator

    members = make_members(entrance)
    accelerator = Accelerator(cpu=True, log_with="tensorboard", project_dir="runs")
    attached = attach(accelerator, members, entrance)
    accelerator.init_trackers("run")
    net = Net()
    loaders = [DataLoader(kind(rows(size)), 2) for size in (16, 7)]
    model, optimizer, loader, held_out = accelerator.prepare(net, torch.optim.SGD(net.parameters()), *loaders)
    if resumes:
        accelerator.load_state("saved")
        return weights(model)
    own_batches = (batch for _ in range(2) for batch in loader)
    if entrance.startswith("every"):
        batches = (next(own_batches) for _ in iter(lambda: attached.states[0].steps < 4, False))
    else:
        batches = (next(own_batches) for _ in attached.steps(4)) if own_loop else attached.batches(loader, 4)
    for step, batch in enumerate(batches):
        if (rank, step) == (victim, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    own_batches.close()
    model.eval()
    if entrance.endswith("from_env"):  # each node has all examples, so a sum must not reach the others
        total = sum(batch["labels"].sum() for batch in held_out)
        dist.all_reduce(total)
        assert (total, dist.get_rank(), dist.get_world_size()) == (sum(range(7)), 0, 1)
    found = {"seen": net.seen[True], "labels": read_labels(accelerator, held_out), "weights": weights(net)}
    accelerator.save_state("saved")
    accelerator.wait_for_everyone()
    accelerator.log({"loss": 0.0})
    found["is_main"] = [accelerator.is_main_process, bool(accelerator.on_main_process(lambda: True)())]
    assert model.module is accelerator.unwrap_model(model) is net
    assert list(model.state_dict()) == NAMES
    accelerator.end_training()
    assert accelerator.is_main_process == found["is_main"][0]
    return found


def run_and_resume(launcher, script, options):
    results = run_machines(launcher, script, (1, 1), options)
    files = [path.as_posix() for path in Path().rglob("*") if path.is_file()]
    launcher.renew_store()
    return results, files, run_machines(launcher, script, (1, 1), options | {"resumes": True})


@pytest.mark.parametrize("entrance", ENTRANCES)
def test_a_loop_counts_each_example_once_has_one_main_process_and_resumes(entrance):
    (first, second), files, resumed = direct(run_and_resume, run_loop, {"entrance": entrance})
    assert sorted(first["seen"] + second["seen"]) == list(range(16))
    assert first["labels"] == second["labels"] == list(range(7))
    assert (first["is_main"], second["is_main"]) == ([True, True], [False, False])
    assert {"saved/model.safetensors", "saved/node-0001/model.safetensors"} <= set(files)
    assert sum("tfevents" in name for name in files) == 1
    assert resumed == [first["weights"], second["weights"]]


@pytest.mark.parametrize(
    ("entrance", "kind"),
    [
        ("attach per_machine", Stream),
        ("gradients from_env", list),
        ("gradients from_env", Stream),
        ("every from_env", Stream),
    ],
)
def test_a_loop_over_a_prepared_loader_trains_on_other_examples_at_each_node(entrance, kind):
    options = {"entrance": entrance, "kind": kind, "own_loop": True}
    first, second = direct(run_machines, run_loop, (1, 1), options)
    assert sorted(first["seen"] + second["seen"]) == list(range(16))
    assert first["labels"] == second["labels"] == list(range(7))


def add_up(rank):
    import accelerate

    members = make_members("attach per_machine")
    accelerator = accelerate.Accelerator(cpu=True, mixed_precision="bf16", dynamo_backend="eager")
    attached = dance.attach(accelerator, members=members)
    net = torch.nn.Linear(8, 8)
    loader = DataLoader(rows(12), 2)
    model, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters()), loader)
    kept_labels = torch.cat([batch["labels"] for batch in loader])
    for batch in attached.batches(loader, len(loader)):
        accelerator.backward(model(batch["x"]).square().mean())
        optimizer.step()
    assert model.module is net
    total = kept_labels.sum()
    dist.all_reduce(total)
    assert total == accelerate.utils.reduce(kept_labels.sum(), "sum") == sum(range(12))
    assert sorted(accelerator.gather(kept_labels).tolist()) == list(range(12))
    batches = iter(loader)
    labels = next(batches)["labels"]
    if rank == 0:
        with pytest.raises(ValueError, match="evaluate at all ranks"):
            accelerator.gather_for_metrics(labels)
    accelerator.wait_for_everyone()
    accelerator.end_training()
    with pytest.raises(ValueError, match=r"before end_training\(\)"):
        accelerator.gather(kept_labels)
    return weights(net)


def test_sums_and_gathers_over_a_compiled_loop_count_each_example_once_or_are_refused():
    first, second, third = direct(run_machines, add_up, (2, 1), {})
    assert first == second == third


# ----------------------------------------------------------------------------------------------- transformers


def run_trainer(rank, entrance, kind=list, victim=None, resumes=False):
    from transformers import Trainer, TrainerCallback

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if (rank, state.global_step) == (victim, 2):
                os.kill(os.getpid(), signal.SIGKILL)
            answers.update([state.is_world_process_zero, args.process_index == 0, args.should_save])

    class Unwrapping(Trainer):
        def compute_loss(self, model, *args, **kwargs):
            assert not model.training or model.module is self.model
            return super().compute_loss(model, *args, **kwargs)

    answers = set()
    members = make_members(entrance)
    options = {"max_steps": 6 if resumes else 4, "save_strategy": "steps", "save_steps": 4}
    args = arguments(ddp_backend=None, **options)
    trainer = Unwrapping(Net(), args, None, kind(rows(16)), callbacks=[Watch()])
    attach(trainer, members, entrance)
    trainer.train(resume_from_checkpoint=resumes or None)
    trainer.save_model(f"final{rank}")
    assert list(trainer.model_wrapped.module.state_dict()) == NAMES
    for predictor in (trainer, Trainer(trainer.model, arguments(ddp_backend=None))):
        assert predictor.predict(Stream(rows(7))).label_ids.tolist() == list(range(7))
    is_main = [trainer.is_world_process_zero(), trainer.accelerator.is_main_process, args.should_save]
    is_main.append(Path(f"final{rank}/model.safetensors").exists())
    return {"seen": trainer.model.seen[True], "in_steps": answers, "is_main": is_main}


@pytest.mark.parametrize("entrance", ENTRANCES)
def test_a_trainer_counts_each_example_once_has_one_main_process_and_resumes(entrance):
    (first, second), files, resumed = direct(run_and_resume, run_trainer, {"entrance": entrance})
    assert sorted(first["seen"] + second["seen"]) == list(range(16))
    for results in ((first, second), resumed):
        assert [{*result["in_steps"], *result["is_main"]} for result in results] == [{True}, {False}]
    assert {"out/checkpoint-4/optimizer.pt", "out/node-0001/checkpoint-4/optimizer.pt"} <= set(files)
    assert [len(result["seen"]) for result in resumed] == [4, 4]


def test_trainers_under_local_sgd_take_turns_in_one_stream():
    first, second = direct(run_machines, run_trainer, (1, 1), {"entrance": "every from_env", "kind": Stream})
    assert sorted(first["seen"] + second["seen"]) == list(range(16))


def evaluate_by_hand(rank):
    from transformers import Trainer

    class ByHand(Trainer):
        def evaluate(self, *args, **kwargs):
            total = sum(batch["labels"].sum() for batch in self.get_eval_dataloader())
            dist.all_reduce(total)
            totals.append(int(total))
            self.model.seen[False].clear()
            return super().evaluate(*args, **kwargs)

    totals = []
    members = make_members("attach per_machine")
    trainer = ByHand(
        Net(), arguments(max_steps=1, eval_strategy="steps", eval_steps=1), None, rows(8), rows(8)
    )
    dance.attach(trainer, members=members)
    trainer.train()
    trainer.evaluate()
    assert dist.get_world_size() == 2
    assert trainer.model.seen[False] == list(range(8))
    labels = torch.cat([batch["labels"] for batch in trainer.get_test_dataloader(rows(8))])
    return totals, sorted(trainer.accelerator.gather(labels).tolist())


def test_the_loaders_that_a_script_takes_from_its_trainer_are_shards():
    assert direct(run_machines, evaluate_by_hand, (1, 1), {}) == [([28, 28], list(range(8)))] * 2


def add_up_in_evaluation(rank):
    from transformers import Trainer, TrainerCallback

    def add_up(value):
        total = torch.tensor(float(value))
        dist.all_reduce(total)
        return float(total)

    def compute_metrics(prediction):
        return {"count": add_up(len(prediction.label_ids)), "mean": add_up(5) / dist.get_world_size()}

    class Ranks(TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, **_):
            results.append((metrics["eval_count"], metrics["eval_mean"], add_up(1), dist.get_rank()))

    results = []
    members = make_members("attach per_machine")
    args = arguments(max_steps=1, eval_strategy="steps", eval_steps=1)
    trainer = Trainer(
        Scored(), args, None, rows(8), rows(7), compute_metrics=compute_metrics, callbacks=[Ranks()]
    )
    dance.attach(trainer, members=members)
    trainer.train()
    trainer.evaluate()
    return results


class Scored(Net):
    def forward(self, x, labels):
        return {**super().forward(x, labels), "scores": x}


def test_a_sum_within_an_evaluation_counts_each_example_once_and_callbacks_have_all_ranks():
    results = direct(run_machines, add_up_in_evaluation, (1, 1), {})
    assert results == [[(7, 5, 2, rank)] * 2 for rank in range(2)]


@pytest.mark.parametrize("script", [run_loop, run_trainer])
@pytest.mark.parametrize("entrance", ["attach per_machine", "gradients from_env", "every from_env"])
def test_another_machine_is_the_main_process_if_the_run_ends_without_the_first(script, entrance):
    lost, second, third = direct(run_machines, script, (1, 1, 1), {"entrance": entrance, "victim": 0})
    assert (lost, set(second["is_main"]), set(third["is_main"])) == (None, {True}, {False})


# -------------------------------------------------------------------------------------------- without members


def unwrap_under_local_sgd(rank):
    from accelerate.utils import extract_model_from_parallel

    accelerator, model, _ = prepared()
    trainer = trainer_of(rows(8), max_steps=2)
    trainer.train()
    lightning_trainer, module = lit(max_steps=2)
    lightning_trainer.fit(module, DataLoader(rows(8), 2))
    assert lightning_trainer.model.module is module
    assert trainer.model_wrapped.module is trainer.model
    assert type(model.module) is type(pickle.loads(pickle.dumps(model))) is Net
    assert not hasattr(model.module, "module")
    assert list(extract_model_from_parallel(model, recursive=True).state_dict()) == NAMES
    assert accelerator.prepare(model).module is model.module
    assert len(accelerator.attached.states) == 1
    average = copy.deepcopy(model.eval())
    torch.nn.init.zeros_(average.module.layers[0].weight)
    assert not model.module.training
    assert weights(average) == weights(average.module) != weights(model)


def test_models_have_a_module_under_local_sgd():
    at_ranks(unwrap_under_local_sgd)


def forget_an_optimizer(rank):
    accelerator, _, _ = prepared()
    second = accelerator.prepare(torch.nn.Linear(1, 1))
    with pytest.raises(ValueError, match=r"pass its optimizer to accelerator\.prepare"):
        accelerator.backward(second(torch.ones(1)).sum())


def test_a_model_that_would_never_be_averaged_is_refused():
    at_ranks(forget_an_optimizer)


def attach_after_prepare(rank):
    from accelerate import Accelerator

    for part in (Net(), DataLoader(rows(8))):
        accelerator = Accelerator(cpu=True)
        accelerator.prepare(part)
        for line in (GRADIENTS, LINE):
            with pytest.raises(ValueError, match="call attach before prepare"):
                dance.integrations.attach(accelerator, **line)


def test_an_accelerator_that_has_prepared_something_is_refused():
    at_ranks(attach_after_prepare)


def dispatch_own_data(rank):
    from accelerate import DataLoaderConfiguration

    with pytest.raises(ValueError, match="leave dispatch_batches unset"):
        prepared(
            GRADIENTS | {"own_data": True}, dataloader_config=DataLoaderConfiguration(dispatch_batches=True)
        )


def test_own_data_is_not_dispatched():
    at_ranks(dispatch_own_data)


class Scan:
    """An example whose content no fingerprint can see."""

    def __init__(self, label):
        self.label = label


def read_streams(rank, line):
    accelerator, model, _ = prepared(line)
    own_rows = rows(8, 100 * rank)
    scans = DataLoader(Stream([Scan(rank)] * 4), 2, collate_fn=lambda batch: torch.tensor(batch[0].label))
    for loader in (DataLoader(Stream(iter(own_rows)), 2), scans):
        with pytest.raises(ValueError, match=r"cannot be compared.*own_data=True"):
            accelerator.prepare(loader)
    equal_beginning = accelerator.prepare(DataLoader(Stream(rows(4, 500) + own_rows), 2))
    common = accelerator.prepare(DataLoader(Stream(rows(7)), 2))
    for is_training in (True, False):
        model.train(is_training)
        labels = torch.cat([batch["labels"] for batch in equal_beginning]).tolist()
        assert {label // 100 for label in labels} == {5, rank}
        assert read_labels(accelerator, common) == list(range(7))
    accelerator, _, _ = prepared(line | {"own_data": True})
    loader = accelerator.prepare(DataLoader(Stream(iter(own_rows)), 2))
    assert torch.cat([batch["labels"] for batch in loader]).tolist() == [row["labels"] for row in own_rows]


@pytest.mark.parametrize("line", [GRADIENTS, LINE])
def test_no_example_of_a_stream_leaves_its_rank(line):
    at_ranks(read_streams, line)


def train_on_used_up_stream(rank, entrance):
    with pytest.raises(ValueError, match=r"cannot be compared.*own_data=True"):
        run_trainer(rank, entrance, kind=lambda examples: Stream(iter(examples)))


@pytest.mark.parametrize("entrance", ["gradients from_env", "every from_env"])
def test_nodes_do_not_guess_whether_they_have_one_stream(entrance):
    direct(run_machines, train_on_used_up_stream, (1, 1), {"entrance": entrance})
