"""A result of experts has every node's generator, or says which one is missing or outdated."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from dance import cli
from dance.gan import ExpertsConfig, RunConfig, load_generator
from dance.gan.builtin.run import train
from dance.gan.builtin.output import checkpoint
from dance.gan.one_shot.runs import OneShotRun

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]

BASE = RunConfig(
    algorithm="experts",
    d_nodes=3,
    rounds=24,
    simulate=True,
    compute="1ms",  # with which the nodes take turns in every round
    g_widths=(8,),
    d_widths=(8,),
    evaluate_every=10,
    evaluate_images=16,
    checkpoint_every=4,
    experts=ExpertsConfig(plan="kinds"),
)


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    threads, folder = torch.get_num_threads(), tmp_path_factory.mktemp("calm")
    torch.set_num_threads(1)
    assert train(replace(BASE, out=str(folder))).summary["lost_nodes"] == []
    torch.set_num_threads(threads)
    return load_generator(folder).state_dict()


def _assert_equal(folder: Path, calm: dict[str, Any]) -> None:
    torch.testing.assert_close(load_generator(folder).state_dict(), calm, rtol=0, atol=0)


def _lose(monkeypatch: pytest.MonkeyPatch, node: int, start: int, end: int = 1000) -> None:
    """Takes a node out of a simulation for these rounds, as a new group of processes would."""
    advance = OneShotRun._advance

    def advance_without_it(run: Any) -> None:
        exchange = run.method.post.exchange
        was_lost, exchange.lost = (
            bool(exchange.lost),
            frozenset([node] if start <= run.rounds_done < end else []),
        )
        if was_lost != bool(exchange.lost):
            run._admit(run.method.post.nodes)
        advance(run)

    monkeypatch.setattr(OneShotRun, "_advance", advance_without_it)


@pytest.mark.parametrize(("start", "end"), [(1, 23), (5, 9)])
def test_a_node_that_returns_makes_up_for_its_rounds(
    start: int, end: int, tmp_path: Path, calm: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    _lose(monkeypatch, 2, start, end)
    train(replace(BASE, out=str(tmp_path)))
    _assert_equal(tmp_path, calm)


@pytest.mark.parametrize("earlier_run", [False, True])
def test_a_missing_generator_is_named_and_a_resumed_run_adds_it(
    earlier_run: bool, tmp_path: Path, calm: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node has its checkpoint of round 4, or only that of a run with another seed."""
    folder = tmp_path / "run"
    with monkeypatch.context() as patch:
        _lose(patch, 2, 5)
        summary = train(replace(BASE, out=str(folder))).summary
    assert (summary["lost_nodes"], summary["missing_experts"]) == ([2], [2])
    if earlier_run:
        train(replace(BASE, seed=1, rounds=4, out=str(tmp_path / "other")))
        for file in tmp_path.glob("other/checkpoints/round-00000004/node-002.*"):
            shutil.copy(file, folder / "checkpoints" / "round-00000004")
    summary = train(RunConfig(resume=str(folder)), named=("resume",)).summary
    assert (summary["lost_nodes"], "missing_experts" in summary) == ([], False)
    _assert_equal(folder, calm)


def test_the_last_generator_of_a_lost_node_stays(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    _lose(monkeypatch, 2, 15)
    config = replace(BASE, experts=replace(BASE.experts, previews=True))
    (tmp_path / "run.json").write_text(json.dumps(config.to_json()))
    assert cli.main(["train", "--config", str(tmp_path / "run.json"), "--out", str(tmp_path / "run")]) == 0
    assert "node 2: its generator is that of round 10" in capsys.readouterr().out
    assert len(load_generator(tmp_path / "run").module.experts) == 3


@pytest.mark.parametrize("d_nodes", [2, 4])
def test_experts_with_their_own_folders_resume_with_other_nodes(d_nodes: int, tmp_path: Path) -> None:
    for number in range(1, 5):
        (folder := tmp_path / "data" / f"node-{number}").mkdir(parents=True)
        images = np.random.default_rng(number).integers(0, 255, (120, 4, 4), dtype=np.uint8)
        np.save(folder / "images.npy", images)
    out = str(tmp_path / "run")
    train(replace(BASE, data=str(tmp_path / "data"), partition="folders", rounds=4, out=out))
    result = train(RunConfig(resume=out, rounds=6, d_nodes=d_nodes), named={"d_nodes"})
    assert not {"missing_experts", "outdated_experts"} & result.summary.keys()
    assert len(load_generator(out).module.experts) == d_nodes
    assert float(checkpoint.load(checkpoint.find(Path(out)), 0).tensors["shares"].sum()) == pytest.approx(1)
