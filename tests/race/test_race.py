"""The race: its link against real collectives, its runs, its table and its command."""

from __future__ import annotations

import json
import math
import re
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from processes import run_once
from torch import nn

import dance
import dance.distributed as dd
from benchmarks.race import TASKS, Network, Point, Strategy, Workers, train
from benchmarks.race import strategies as known
from benchmarks.race.__main__ import RaceConfig, main, plan_races
from benchmarks.race.__main__ import _choose_strategies as chosen
from benchmarks.race.link import Link
from benchmarks.race.outcome import outcomes, seconds_to, svg_of
from benchmarks.race.strategies import STRATEGIES
from benchmarks.race.strategy import Muon
from benchmarks.race.sweep import tuned, with_settings
from dance.local_sgd import LocalSGD

NUMEL = 5000
CODECS = ("none", "int8", "sign", "eden:bits=1", "topk:ratio=0.05", "topk:ratio=0.05,values=eden:bits=2")
SPARSE = "topk:ratio=0.1"  # by two hops
DOCS = Path(__file__).parents[2] / "docs"
RACE_PAGE = DOCS.parent / "benchmarks" / "race.md"


def row(rank: int, step: int) -> torch.Tensor:
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(10 * step + rank))


def work(rank: int, world: int) -> dict[str, Any]:
    """Two all-reduces with feedback for each codec: the results, and the bytes that this rank sent."""
    found = {}
    for codec in CODECS:
        feedback = None if codec == "none" else dance.ErrorFeedback(codec)
        before, results = dd.stats()["bytes_sent"], []
        for step in range(2):
            mean = row(rank, step)
            dd.all_reduce(
                mean, torch.distributed.ReduceOp.AVG, codec=codec, feedback=feedback, key="", min_bytes=0
            )
            results.append(mean.numpy())
        found[codec] = (results, dd.stats()["bytes_sent"] - before)
    found[SPARSE] = sparse_rounds(rank)
    return found


@patch("dance.local_sgd.shared_model.choose_decay", lambda codec: 1.0)
def sparse_rounds(rank: int) -> tuple[list[Any], int]:
    """Two rounds of local SGD without a decay: what they change, where ranks have moved by their rows."""
    weight = torch.zeros(NUMEL)
    local = LocalSGD({"w": weight}, every=1, codec=SPARSE)
    changed, sent = [], dd.stats()["bytes_sent"]
    for step in range(2):
        before = weight.clone()
        weight -= row(rank, step)
        local.step()
        changed.append((before - weight).numpy())
    notes = 2 * 64 * (torch.distributed.get_world_size() - 1)  # the simulator counts only the packets
    return changed, dd.stats()["bytes_sent"] - sent - notes


ran = partial(run_once, work)


def link(workers: int, **options: Any) -> Link:
    return Link(workers, **{"mbps": 10.0, "latency_ms": 0.0, "step_ms": 0.0, "total": 10, **options})


@pytest.mark.processes
@pytest.mark.parametrize("codec", CODECS)
def test_a_mean_equals_that_of_real_processes(codec: str) -> None:
    ranks = ran(3)
    here = link(3)
    residual = None if codec == "none" else torch.zeros(3, NUMEL)
    for step in range(2):
        mean = here.mean(torch.stack([row(rank, step) for rank in range(3)]), codec, residual)
        if codec == "none":  # gloo adds in another order
            np.testing.assert_allclose(mean, ranks[0][codec][0][step], rtol=0, atol=1e-6)
        else:
            np.testing.assert_array_equal(mean, ranks[0][codec][0][step])
    assert here.bytes_sent == max(rank[codec][1] for rank in ranks)


@pytest.mark.processes
def test_a_sparse_mean_in_two_hops_equals_that_of_local_sgd() -> None:
    ranks = ran(3)
    here, residual, start = link(3), torch.zeros(3, NUMEL), torch.zeros(NUMEL)
    for step in range(2):
        rows = torch.stack([start - (start - row(rank, step)) for rank in range(3)])
        mean = here.mean(rows, SPARSE, residual, two_hops=True)
        start = start - mean
        np.testing.assert_allclose(mean, ranks[0][SPARSE][0][step], rtol=0, atol=1e-6)
    assert here.bytes_sent == max(rank[SPARSE][1] for rank in ranks)


def test_the_clock_adds_steps_and_messages() -> None:
    here = link(2, mbps=8.0, latency_ms=5.0, step_ms=10.0)
    rows = torch.zeros(2, 1000)  # a ring of two sends 4000 bytes: 4 ms, and 2 phases
    here.mean(rows)
    assert here.seconds == pytest.approx(4e-3 + 2 * 5e-3)
    here.compute()
    message = here.send_mean(rows)  # begins 6 ms back, in the backward pass
    assert not message.arrived
    message.wait()
    assert here.seconds == pytest.approx(14e-3 + 10e-3 - 6e-3 + 4e-3 + 10e-3)


def tiny(**options: Any) -> list[Point]:
    task = TASKS["digits"]()
    return train(options.pop("strategy"), task, Network(), steps=20, **options)


def test_ddp_equals_one_model_with_all_batches() -> None:
    """The mean of the gradients is that of the batches together."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3))
    inputs, labels = torch.randn(4, 8, 6), torch.randint(3, (4, 8))
    workers = Workers(model, 4)
    gradients = workers.gradients(inputs, labels)
    known.Ddp().start(workers, here := link(4))
    strategy = known.Ddp()
    strategy.start(workers, here)
    strategy.after_backward(gradients, here)
    nn.functional.cross_entropy(model(inputs.flatten(0, 1)), labels.flatten()).backward()
    whole = torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None])
    torch.testing.assert_close(gradients, whole.expand(4, -1), rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize("kind", [known.AveragingFitted, known.DanceFitted], ids=lambda kind: kind.title())
def test_fitting_the_last_layer_brings_lacking_classes_back(kind: type[Strategy]) -> None:
    """Workers that hold two or three classes each learn the others' from sums over their examples."""
    settings = {"every": 20, "codec": "none"}
    plain, fitted = (
        tiny(strategy=with_settings(each, settings), by_class=True)[-1] for each in (kind.__bases__[1], kind)
    )
    assert fitted.loss < plain.loss
    assert fitted.bytes_sent - plain.bytes_sent < 4 * 50_826  # less than one uncompressed message


def test_fitting_the_last_layer_is_refused_for_text() -> None:
    with pytest.raises(ValueError, match="'dance, fitted' needs a classifier"):
        train(known.DanceFitted(), TASKS["text"](), Network(workers=2), steps=1)


def test_powersgd_of_full_rank_equals_ddp() -> None:
    class Full(known.PowerSgd):
        rank = 64

    ends = [tiny(strategy=strategy)[-1] for strategy in (Full(), known.Ddp())]
    assert ends[0].loss == pytest.approx(ends[1].loss, rel=1e-3)


@pytest.mark.parametrize("kind", STRATEGIES, ids=lambda kind: kind.title())
@pytest.mark.slow
def test_every_strategy_learns(kind: type[Strategy]) -> None:
    class Quick(kind):  # type: ignore[misc, valid-type]
        every = 4

    points = tiny(strategy=Quick(), seed=3)
    assert points[-1].loss < math.log(10) < points[0].loss + 0.1  # that of guessing
    assert (points[-1].bytes_sent == 0) == (kind in (known.Alone, known.AloneMuon))


@pytest.mark.parametrize(("inner", "expected"), [("muon", Muon), ("adamw", torch.optim.AdamW)])
def test_all_strategies_of_a_race_have_one_optimizer(inner: Any, expected: type) -> None:
    class Mine(Strategy):
        pass

    for config in plan_races(RaceConfig(full=True)):
        for kind in (*chosen(config), Mine):
            strategy = tuned(kind, config.task, inner)
            strategy.workers = Workers(nn.Linear(2, 2), 2)
            assert type(strategy.optimizer(strategy.workers.weights)) is expected, kind


@pytest.mark.parametrize("inner", ["muon", "adamw"])
def test_the_command_keeps_an_optimizer_that_a_name_promises(
    inner: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pairs = ("alone", "alone, Muon"), ("DDP", "DDP, Muon"), ("dance", "dance, AdamW")
    flags = ["--steps", "3", "--optimizer", inner, "--out", str(tmp_path / "race.svg")]
    main([*flags, "--only", *(name for pair in pairs for name in pair)])
    loss = {
        each["name"]: each["loss"] for each in json.loads((tmp_path / "race.json").read_text())["results"]
    }
    for name, fixed in pairs:
        assert (loss[name] == pytest.approx(loss[fixed], rel=1e-5)) == fixed.lower().endswith(inner)
    assert "simulated" in capsys.readouterr().out
    assert "Simulated" in (tmp_path / "race.svg").read_text()


def test_the_digits_are_those_of_scikit_learn() -> None:
    images, labels = pytest.importorskip("sklearn.datasets").load_digits(return_X_y=True)
    task = TASKS["digits"]()
    ours, theirs = torch.cat([task.test[0], task.train[0]]), torch.from_numpy(images).float() / 8 - 1
    classes = torch.cat([task.test[1], task.train[1]])
    order = torch.randperm(len(theirs), generator=torch.Generator().manual_seed(0))
    assert torch.equal(ours, theirs[order])
    assert torch.equal(classes, torch.from_numpy(labels).long()[order])


def points(*values: tuple[float, float]) -> list[Point]:
    return [
        Point(step=k, seconds=seconds, bytes_sent=1000 * k, loss=1 - accuracy, accuracy=accuracy)
        for k, (seconds, accuracy) in enumerate(values)
    ]


def test_times_to_the_target() -> None:
    run = points((1, 0.1), (2, 0.9), (3, 0.3), (4, 0.9), (5, 0.9), (6, 0.9))
    assert seconds_to(run, 0.85) == 6  # one good test does not count
    assert seconds_to(run, 0.95) is None
    assert seconds_to(run[:4], 0.85) == 4  # unless it is of the model that one keeps
    ddp, alone = points((10, 0.9), (20, 0.9), (30, 0.9)), points((1, 0.5), (2, 0.5), (3, 0.5))
    found = outcomes({"DDP": [ddp], "alone": [alone], "x": [run]})
    assert [each.name for each in found] == ["x", "DDP", "alone"]
    assert [each.gain for each in found] == pytest.approx([1.0, 1.0, 0.0])


def block(words: str) -> str:
    """The Python block of the race's page that contains ``words``."""
    blocks = re.findall(r"```python\n(.*?)```", RACE_PAGE.read_text(), re.DOTALL)
    (found,) = (each for each in blocks if words in each)
    return str(found)


def test_the_command_takes_a_strategy_of_ones_own(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mine, out = tmp_path / "mine.py", tmp_path / "race.svg"
    mine.write_text(block("EveryTenth"))
    flags = ["--steps", "20", "--add", str(mine), "--only", "DDP", "EveryTenth", "--out", str(out)]
    main(flags)
    assert "EveryTenth" in capsys.readouterr().out
    assert "EveryTenth</text>" in out.read_text()
    results = json.loads(out.with_suffix(".json").read_text())["results"]
    assert {each["name"] for each in results} == {"DDP", "EveryTenth"}


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (["--only", "DPP"], "'DPP'"),
        (["--workers", "0"], "--workers: expected at least 1, got 0"),
        (["--mbps", "nan"], "--mbps: expected a rate above 0, got nan"),
        (["--out", "missing/x.svg"], "existing folder, got missing/x.svg"),
        (["--task", "text", "--by-class", "--only", "alone"], "text has no classes"),
    ],
)
def test_wrong_flags_are_refused_at_once(
    flags: list[str], says: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=says):
        main(flags)


def test_the_full_race_knows_its_strategies() -> None:
    full = plan_races(RaceConfig(full=True))
    assert all({known.Alone, known.Ddp, known.Dance} <= {*chosen(each)} for each in full)
    assert known.AveragedOnce in chosen(RaceConfig())
    assert [chosen(each)[-1] for each in plan_races(RaceConfig(full=True, only=("DDP",)))] == 4 * [known.Ddp]


def test_a_strategy_of_ones_own_inherits_what_was_tuned() -> None:
    class Copy(known.Ddp):
        pass

    class Faster(known.Ddp):
        rate = 0.5

    assert tuned(Copy, "text").rate == tuned(known.Ddp, "text").rate != known.Ddp.rate
    assert tuned(Faster, "digits").rate == 0.5


def test_more_strategies_than_colours_are_drawn() -> None:
    curves = {f"way {k}": [points((1, 0.1), (2, 0.9))] for k in range(30)}
    assert svg_of(curves, "many").count("</text>") > 30
