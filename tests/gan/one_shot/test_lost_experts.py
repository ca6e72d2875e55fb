"""A resumed run of experts has every node's generator, whatever the nodes have saved."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from dance.gan import ExpertsConfig, RunConfig, load_generator
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train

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


@pytest.mark.parametrize("has", ["round 8", "nothing", "another run"])
def test_a_node_that_is_behind_makes_up_for_its_rounds(
    has: str, tmp_path: Path, calm: dict[str, Any]
) -> None:
    folder = tmp_path / "run"
    train(replace(BASE, rounds=12, out=str(folder)))
    files = list(folder.rglob("rank-0002.*"))
    assert {file.parent.name for file in files} == {"gan-step-00000008", "gan-step-00000012"}
    for file in files:
        if has != "round 8" or file.parent.name != "gan-step-00000008":
            file.unlink()
    if has == "another run":
        train(replace(BASE, seed=1, rounds=4, out=str(tmp_path / "other")))
        [states] = {file.parents[1] for file in tmp_path.glob("other/**/rank-0002.*")}
        shutil.copytree(states, folder / "checkpoints" / states.name)
    summary = train(RunConfig(resume=str(folder), rounds=24)).summary
    assert (summary["lost_nodes"], "missing_experts" in summary) == ([], False)
    _assert_equal(folder, calm)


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
