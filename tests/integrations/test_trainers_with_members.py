"""`attach(trainer, members=...)` without ``every``: nodes that are lost, return, and resume."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import simulated_gpu
import simulated_ranks
import torch
import torch.distributed as dist
from processes import wait_for
from trainer_nodes import Launcher, direct
from trainers import Net, arguments, llama, rows, weights

import dance.ddp
from dance.distributed.members import Members
from dance.errors import PeerError
from dance.integrations import attach

pytestmark = pytest.mark.processes

KILLED_IN, AWAITED_IN, STEPS = 4, 8, 14
SAVING = {"save_strategy": "steps", "save_steps": 3}
# The optimizer's step is linear in the gradient, so a few float32 roundings of weights below 1 remain.
SGD = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0.5}
ROUNDING = 1e-5
type Seen = list[tuple[int, int]]  # a node's examples, each after the number of its step from 1


@dataclass
class Result:
    """What a node knows at its end."""

    weights: list[float] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    logs: list[dict[str, Any]] = field(default_factory=list)
    stats: dict[str, Any] = field(default_factory=dict)
    more: Any = None


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, examples: list[Any]) -> None:
        self.examples = examples

    def __iter__(self) -> Any:
        return iter(self.examples)


def sentences(count: int) -> list[dict[str, Any]]:
    """Returns examples of which 2 to 7 tokens count."""
    tokens = torch.randint(32, (count, 8), generator=torch.Generator().manual_seed(0))
    hidden = torch.arange(8) > 2 + torch.arange(count)[:, None] % 6
    return [
        {"input_ids": x, "labels": y} for x, y in zip(tokens, tokens.masked_fill(hidden, -100), strict=True)
    ]


def await_node(step: int, members: Members) -> None:
    """Holds node 0 until node 2 is back, which needs one step to copy the state and another to join."""
    if step == AWAITED_IN:
        Path("awaited").touch()
        wait_for(lambda: "copies the state" in Path("log2").read_text())
    elif step > AWAITED_IN:
        wait_for(lambda: 2 in (*members.waiting(), *members.training()))


def note_batches(node: int, step: int, model: Any) -> None:
    seen = getattr(model, "seen", {True: []})[True]
    with Path(f"seen{node}").open("a") as file:
        file.write("".join(f"{step} {label}\n" for label in seen))
    seen.clear()


def read_batches(node: int) -> Seen:
    lines = map(str.split, Path(f"seen{node}").read_text().splitlines())
    return [(int(step), int(label)) for step, label in lines]


def build(kind: str, node: int) -> tuple[Any, Any]:
    """Returns a model and its data."""
    if kind in ("llama", "lora"):
        model = llama()
        if kind == "lora":
            from peft import LoraConfig, get_peft_model

            model = get_peft_model(model, LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
        return model, sentences(48)
    examples = rows(60, 100 * node if kind == "own" else 0)
    return Net(), Stream(examples) if kind == "stream" else examples


def with_trainer(
    node: int,
    kind: str = "net",
    fate: str = "",
    returns: bool = False,
    line: Any = None,
    resume: Any = None,
    patience: int = 0,
    **more: Any,
) -> Result:
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback

    class Fate(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            result.steps.append(state.global_step)
            if fate and state.global_step == KILLED_IN and node == 2:
                os.kill(os.getpid(), signal.SIGKILL if fate == "killed" else signal.SIGSTOP)

        def on_step_end(self, args, state, control, **_):
            note_batches(node, state.global_step, model)
            if returns and node == 0:
                await_node(state.global_step, members)

    result = Result()
    members = Members.from_env(timeout_s=20.0)
    args = arguments(**{"max_steps": STEPS, "logging_steps": 1, "ddp_backend": None} | more)
    assert args.process_index == node
    model, data = build(kind, node)
    callbacks = [Fate(), EarlyStoppingCallback(patience)] if patience else [Fate()]
    trainer = Trainer(model, args, None, data, rows(7, 500), callbacks=callbacks)
    attached = attach(trainer, members=members, **line or {"codec": "lowrank:bits=4"})
    try:
        trainer.train(resume_from_checkpoint=resume)
    except PeerError as error:
        result.more = str(error)
    assert next(model.parameters()).is_cuda != args.use_cpu
    result.weights = weights(model)
    result.logs = trainer.state.log_history
    result.stats = attached.stats()
    trainer.end()
    return result


def lose_and_return(launcher: Launcher, script: Any, options: Any, is_torchrun: bool = False) -> Any:
    launcher.is_torchrun = is_torchrun
    launcher.start(script, range(3), 3, fate="killed", returns=True, **options)
    assert launcher.join(2) == [None]
    launcher.wait_for_file("awaited")
    launcher.start(script, [2], 3, **options)
    return launcher.join(0, 1, 2), [read_batches(node) for node in range(3)]


def read_log(result: Result, key: str) -> dict[int, Any]:
    return {entry["step"]: entry[key] for entry in result.logs if key in entry and "train_loss" not in entry}


def check_return(results: list[Result], last_step: int = STEPS) -> int:
    """Returns the steps that node 2 has missed."""
    first, second, returned = results
    assert first.weights == second.weights == returned.weights
    assert first.steps == second.steps == list(range(last_step))
    assert returned.steps[0] >= AWAITED_IN
    assert returned.steps == first.steps[returned.steps[0] :]
    num_missed = returned.steps[0] - KILLED_IN
    for result in results:
        assert result.stats["steps_by_node"] == {0: last_step, 1: last_step, 2: last_step - num_missed}
    return num_missed


def check_coverage(seen: list[Seen], size: int = 60) -> list[int]:
    """Checks that only the step that completes an epoch repeats an example, and returns these steps."""
    pairs = [pair for node_pairs in seen for pair in node_pairs]
    epoch_ends = []
    used: list[int] = []
    for step in sorted({step for step, _ in pairs}):
        used += [label for each, label in pairs if each == step]
        if len(set(used)) == size:
            epoch_ends.append(step)
            used = []
        assert len(set(used)) == len(used)
    return epoch_ends


def test_a_killed_trainer_returns_to_the_step_the_rate_and_the_data_of_the_others() -> None:
    options = SAVING | {"eval_strategy": "steps", "eval_steps": 4, "resume": True, "warmup_steps": 2}
    results, seen = direct(lose_and_return, with_trainer, options)
    num_missed = check_return(results)
    check_coverage(seen)
    first, _, returned = results
    ranks = [3] * KILLED_IN + [2] * num_missed + [3] * len(returned.steps)
    assert list(read_log(first, "dance/ranks").values()) == ranks
    for key in ("learning_rate", "eval_loss", "epoch"):
        assert read_log(returned, key).items() >= {
            (step, value) for step, value in read_log(first, key).items() if step > returned.steps[0]
        }
    model = Net()
    torch.nn.utils.vector_to_parameters(torch.tensor(first.weights), model.parameters())
    loss = model(torch.stack([row["x"] for row in rows(7, 500)]), torch.zeros(7))["loss"]
    assert read_log(returned, "eval_loss")[STEPS] == pytest.approx(loss.item(), rel=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "is_torchrun"),
    [
        ({"kind": "lora", "bf16": True, "gradient_accumulation_steps": 2}, False),
        ({"kind": "stream", "line": {"codec": "int8"}}, False),
        ({"kind": "own"}, False),
        ({"dataloader_num_workers": 1, "gradient_accumulation_steps": 2, "eval_strategy": "epoch"}, True),
    ],
    ids=["lora", "stream", "own data", "torchrun"],
)
def test_a_return_works_with(options: Any, is_torchrun: bool) -> None:
    if options.get("kind") == "lora":
        pytest.importorskip("peft")
    results, seen = direct(lose_and_return, with_trainer, options, is_torchrun)
    check_return(results)
    if options.get("kind") == "own":
        for node, pairs in enumerate(seen):
            assert (
                len({label for _, label in pairs})
                == len(pairs)
                == 2 * results[0].stats["steps_by_node"][node]
            )
    elif options.get("kind") == "stream":  # the batch of the killed node is skipped
        total = sum(map(len, seen))
        expected = [index % 60 for index in range(total + 2) if index // 2 != 3 * KILLED_IN + 2]
        assert sorted(label for pairs in seen for _, label in pairs) == sorted(expected)
    elif is_torchrun:
        assert list(read_log(results[0], "eval_loss")) == sorted({*check_coverage(seen), STEPS})


@pytest.mark.slow
def test_a_returning_node_stops_early_with_the_others() -> None:
    options = {"eval_strategy": "steps", "eval_steps": 2, "patience": 5, "save_strategy": "no"}
    # The loss falls, so the first evaluation stays the best, and the sixth ends the run.
    options |= {"metric_for_best_model": "loss", "greater_is_better": True}
    results, _ = direct(lose_and_return, with_trainer, options)
    check_return(results, last_step=12)


def on_gpu(node: int, **options: Any) -> Result:
    os.environ["LOCAL_RANK"] = "0"
    simulated_ranks.start(default_device=False)
    result = with_trainer(node, use_cpu=False, dataloader_pin_memory=False, **SAVING, **options)
    assert simulated_gpu.faults() == []
    return result


@pytest.mark.slow
def test_a_return_works_on_a_gpu() -> None:
    simulated_gpu.require()
    results, seen = direct(lose_and_return, on_gpu, {"resume": True})
    check_return(results)
    check_coverage(seen)


def pause_and_continue(launcher: Launcher) -> Any:
    options = SAVING | {"save_steps": KILLED_IN + 1}
    launcher.start(with_trainer, range(3), 3, fate="paused", returns=True, **options)
    launcher.wait_for_file("awaited")
    launcher.signal(signal.SIGCONT, 2)
    return launcher.join(0, 1, 2), {path.name for path in Path("out/node-0002").glob("checkpoint-*")}


@pytest.mark.slow
def test_a_node_that_was_left_behind_does_not_save_the_step_that_it_took_alone() -> None:
    results, saved = direct(pause_and_continue)
    del results[2].steps[: KILLED_IN + 1]
    check_return(results)
    assert f"checkpoint-{KILLED_IN + 1}" not in saved
    assert f"checkpoint-{STEPS}" in saved


def with_local_sgd(node: int, has_own_group: bool = False) -> Any:
    from transformers import Trainer

    members = Members.from_env(timeout_s=20.0)
    if has_own_group:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    trainer = Trainer(Net(), arguments(max_steps=8), None, rows(60))
    attach(trainer, every=4, members=members)
    trainer.train()
    return weights(trainer.model)


def run_together(launcher: Launcher, script: Any, world: int, options: Any) -> Any:
    launcher.start(script, range(world), world, **options)
    return launcher.join(*range(world))


@pytest.mark.slow
@pytest.mark.parametrize("has_own_group", [False, True])
def test_local_sgd_needs_no_group_of_the_script(has_own_group: bool) -> None:
    first, second = direct(run_together, with_local_sgd, 2, {"has_own_group": has_own_group})
    assert first == second != weights(Net())


# ------------------------------------------------------------------------------------ oracles and checkpoints


def centrally(node: int, **more: Any) -> list[float]:
    from transformers import Trainer

    for name in ("RANK", "WORLD_SIZE"):
        del os.environ[name]
    model, data = build("llama", node)
    Trainer(model, arguments(max_steps=STEPS, ddp_backend=None, **more), None, data).train()
    return weights(model)


@pytest.mark.slow
def test_without_compression_three_nodes_train_as_one_on_all_their_tokens() -> None:
    options = SGD | {"gradient_accumulation_steps": 2, "train_sampling_strategy": "sequential"}
    [expected] = direct(run_together, centrally, 1, options | {"per_device_train_batch_size": 6})
    results = direct(run_together, with_trainer, 3, options | {"kind": "llama", "line": {"codec": "none"}})
    assert expected != pytest.approx(weights(llama()), abs=1000 * ROUNDING)
    for result in results:
        assert result.weights == pytest.approx(expected, abs=ROUNDING)


def resume_with(launcher: Launcher, script: Any, world: int, codec: str) -> Any:
    """Three nodes run to the end; ``world`` others run again from step 9, which only node 1 has completed."""
    options = SAVING | {"line": {"codec": codec}, "save_steps": 9}
    whole = run_together(launcher, script, 3, options)
    for path in Path("out").glob("**/trainer_state.json"):
        if path.parent.name != "checkpoint-9" or (world != 3 and path.parent.parent.name != "node-0001"):
            path.unlink()
    before = [read_batches(node)[:18] for node in range(3)]
    for path in Path().glob("seen*"):
        path.unlink()
    launcher.renew_store()
    resumed = run_together(launcher, script, world, options | {"resume": True})
    return whole, resumed, before + [read_batches(node) for node in range(world)]


@pytest.mark.slow
@pytest.mark.parametrize(("world", "codec"), [(3, "none"), (1, "lowrank:bits=4"), (4, "lowrank:bits=4")])
def test_a_checkpoint_resumes_with_any_number_of_nodes(world: int, codec: str) -> None:
    whole, resumed, seen = direct(resume_with, with_trainer, world, codec)
    check_coverage(seen)
    for result in resumed:
        assert result.steps == list(range(9, STEPS))
        assert result.weights == (whole if world == 3 else resumed)[0].weights
        assert read_log(result, "learning_rate") == read_log(whole[0], "learning_rate")


def resume_without_members(launcher: Launcher) -> Any:
    run_together(launcher, centrally, 1, SAVING | {"save_steps": 9, "logging_steps": 1})
    return run_together(launcher, from_other_run, 2, {})


def from_other_run(node: int) -> Result:
    with pytest.warns(UserWarning, match="is not of a run with members"):
        return with_trainer(node, kind="llama", resume="out/checkpoint-9")


@pytest.mark.slow
def test_a_checkpoint_of_a_plain_trainer_resumes() -> None:
    first, second = direct(resume_without_members)
    assert first.weights == second.weights
    assert first.steps == list(range(9, STEPS))
    assert read_log(first, "epoch")[STEPS] == pytest.approx((9 + 2 * (STEPS - 9)) / 24)


def lose_for_good(launcher: Launcher) -> Any:
    options = {"fate": "killed", "line": {"min_nodes": 3, "wait_s": 0.5}}
    results = run_together(launcher, with_trainer, 3, options)
    return results, sorted(str(path.parent) for path in Path("out").glob("**/trainer_state.json"))


@pytest.mark.slow
def test_too_few_nodes_save_and_end_with_an_error() -> None:
    (first, second, _), saved = direct(lose_for_good)
    assert "min_nodes is 3; it is saved" in first.more
    assert "min_nodes is 3; it is saved" in second.more
    assert saved == [f"out/checkpoint-{KILLED_IN + 1}", f"out/node-0001/checkpoint-{KILLED_IN + 1}"]


# ------------------------------------------------------------------------------------------------- Accelerate


def with_accelerate(
    node: int, fate: str = "", returns: bool = False, codec: str = "lowrank:bits=4", resume: bool = False
) -> Result:
    from accelerate import Accelerator

    members = Members.from_env(timeout_s=20.0)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    accelerator.scaler = torch.amp.GradScaler("cpu", growth_interval=3)  # as float16 has on a GPU
    attached = attach(accelerator, codec=codec, members=members)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = torch.utils.data.DataLoader(rows(60), batch_size=1, shuffle=True)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    if resume:
        accelerator.load_state("saved")
    result = Result()
    for batch in attached.batches(loader, STEPS):
        if fate == "killed" and attached.step == KILLED_IN and node == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            result.steps.append(attached.step)
            note_batches(node, attached.step + 1, model)
            if attached.step == 8 and not returns:
                accelerator.save_state("saved")
            if returns and node == 0:
                await_node(attached.step + 1, members)
    accelerator.end_training()
    result.weights = weights(model)
    result.stats = attached.stats()
    result.more = (scheduler.get_last_lr(), accelerator.scaler.get_scale())
    return result


@pytest.mark.slow
@pytest.mark.released
def test_under_accelerate_a_node_returns_and_all_train_as_one() -> None:
    results, seen = direct(lose_and_return, with_accelerate, {"codec": "none"})
    check_return(results)
    check_coverage(seen)
    assert results[2].more == ([pytest.approx(0.1 * 0.9**STEPS)], 2.0 ** (16 + STEPS // 3))
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    inputs = torch.stack([row["x"] for row in rows(60)])
    for step in range(STEPS):
        is_absent = KILLED_IN <= step < results[2].steps[0]
        labels = [pairs.pop(0)[1] for pairs in seen[: 3 - is_absent] for _ in range(2)]
        optimizer.param_groups[0]["lr"] = 0.1 * 0.9**step
        model(inputs[labels], torch.tensor(labels))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    assert results[2].weights == pytest.approx(weights(model), abs=ROUNDING)


def resume_accelerate(launcher: Launcher) -> Any:
    run_together(launcher, with_accelerate, 2, {})
    before = [read_batches(node)[:18] for node in range(2)]
    for path in Path().glob("seen*"):
        path.unlink()
    launcher.renew_store()
    resumed = run_together(launcher, with_accelerate, 3, {"resume": True})
    return resumed, before + [read_batches(node) for node in range(3)]


@pytest.mark.slow
def test_under_accelerate_a_checkpoint_resumes_with_more_nodes() -> None:
    resumed, seen = direct(resume_accelerate)
    check_coverage(seen)
    for result in resumed:
        assert result.steps == list(range(9, STEPS))
        assert result.weights == resumed[0].weights
        assert result.more[0] == [pytest.approx(0.1 * 0.9**STEPS)]


def refuse(node: int) -> None:
    import lightning
    from accelerate import Accelerator
    from transformers import Trainer

    members = Members.from_env()
    for more, line, remedy in [
        ({"max_steps": -1}, {}, "set max_steps"),
        (
            {"load_best_model_at_end": True, "eval_strategy": "steps", **SAVING, "eval_steps": 3},
            {},
            "best_global",
        ),
        ({}, {"delay": 1}, "unknown option 'delay'"),
        ({}, {"members": None, "min_ranks": 2}, "it needs members="),
    ]:
        trainer = Trainer(
            Net(), arguments(**{"max_steps": 4, "ddp_backend": None} | more), None, rows(8), rows(2)
        )
        with pytest.raises(ValueError, match=remedy):
            attach(trainer, **{"members": members} | line)
    with pytest.raises(ValueError, match="under Lightning restart with torchrun"):
        attach(lightning.Trainer(accelerator="cpu"), codec="lowrank", members=members)
    with pytest.raises(ValueError, match=r"members to dance\.attach"):
        dance.ddp.attach(Net(), "lowrank", members=members)

    accelerator = Accelerator(cpu=True)
    attached = attach(accelerator, members=members)
    model = Net()
    loader = torch.utils.data.DataLoader(rows(8))
    model, _, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
    batches = iter(loader)
    with pytest.raises(ValueError, match=r"attached\.batches\(loader, steps\)"):
        accelerator.backward(model(**next(batches))["loss"])
    assert list(attached.steps(2)) == [0, 1]


def with_late_members(node: int) -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    with pytest.warns(UserWarning, match=r"call Members.from_env\(\) before TrainingArguments"):
        attach(accelerator, members=Members.from_env())


def start_late(launcher: Launcher) -> None:
    launcher.is_torchrun = True
    run_together(launcher, with_late_members, 2, {})


@pytest.mark.slow
def test_what_cannot_work_names_its_remedy() -> None:
    direct(run_together, refuse, 1, {})
    direct(start_late)
