"""A run that can be followed: evaluations for a function and TensorBoard, silence, what each node sent."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tiers import mark_released

from dance import cli
from dance.data import ImageData, load
from dance.gan import RunConfig, run
from dance.gan.builtin.config.named_settings import apply_settings, read_config_file
from dance.gan.scores.distances import measure_real_fid
from dance.gan.scores.usefulness import match_class_shares, usefulness

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]

TINY = RunConfig(
    layout="model-parallel",
    d_nodes=2,
    rounds=4,
    latent=5,
    g_widths=(6,),
    d_widths=(4,),
    simulate=True,
    evaluate_images=50,
    evaluate_every=2,
    checkpoint_every=2,
)


@pytest.mark.parametrize("simulate", mark_released([True, False], True))
def test_a_function_gets_every_new_evaluation(
    simulate: bool, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    seen: list[Any] = []
    config = replace(TINY, simulate=simulate, out=str(tmp_path))
    run(config, on_evaluation=seen.append, progress=False)
    assert capfd.readouterr() == ("", "")
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert seen == lines
    assert [line["round"] for line in seen] == [2, 4]
    total = 0
    for file in tmp_path.glob("sent*.json"):
        kinds = [kind for node in json.loads(file.read_text()).values() for kind in node.items()]
        total += sum(each["bytes"] for name, each in kinds if name != "report")
    assert total == lines[-1]["bytes_sent"]
    if simulate:
        seen.clear()
        run(replace(config, resume=str(tmp_path), rounds=6), on_evaluation=seen.append)
        assert [line["round"] for line in seen] == [6]


def test_an_error_in_the_function_ends_the_run(tmp_path: Path) -> None:
    def fail(line: Any) -> None:
        raise RuntimeError("enough")

    with pytest.raises(RuntimeError, match="enough"):
        run(replace(TINY, out=str(tmp_path)), on_evaluation=fail, progress=False)


def test_half_of_the_real_images_against_the_other_half() -> None:
    data = load("gaussians")
    points = data.test_images.flatten(1)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        order = torch.randperm(len(points))
    a, b = (
        half.double().numpy() for half in (points[order[: len(order) // 2]], points[order[len(order) // 2 :]])
    )
    one, other = np.cov(a.T), np.cov(b.T)
    mixed = np.sqrt(np.linalg.eigvals(one @ other)).real.sum()
    distance = np.square(a.mean(0) - b.mean(0)).sum() + np.trace(one) + np.trace(other) - 2 * mixed
    assert measure_real_fid(points) == pytest.approx(distance, rel=1e-3, abs=1e-6)


@pytest.mark.exhaustive
def test_accuracy_falls_with_wrong_labels() -> None:
    """Of three greys two are called alike, so a third of the answers is wrong."""
    labels = torch.arange(300) % 3
    images = (labels / 1.0 - 1).view(-1, 1, 1, 1).expand(-1, 1, 8, 8).contiguous()
    data = ImageData(
        name="greys", images=images, labels=labels, test_images=images, test_labels=labels, num_classes=3
    )
    found = usefulness(images, labels.clamp(max=1), data)
    held = labels[torch.randperm(300, generator=torch.Generator().manual_seed(0))[:60]]
    assert found.real == 1.0
    assert found.generated == pytest.approx(float((held < 2).double().mean()))


def test_a_classifier_learns_from_classes_as_common_as_the_real_ones() -> None:
    drawn = torch.tensor([0] * 700 + [1] * 50 + [2] * 250)[torch.randperm(1000)]
    chosen = match_class_shares(drawn, torch.tensor([0] * 2 + [1] + [2]), 200)
    assert torch.bincount(drawn[chosen]).tolist() == [100, 50, 50]
    assert len(set(chosen.tolist())) == 200
    few = match_class_shares(drawn, torch.tensor([0] + [1] + [2] * 2), 400)  # of class 1 there are only 50
    assert torch.bincount(drawn[few]).tolist() == [100, 50, 200]


def test_a_file_of_settings(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "mine.json"
    settings = {
        "rounds": 3,
        "simulate": True,
        "d-nodes": 2,
        "acgan": {"period": 7},
        "codecs": {"image": "int8"},
    }
    file.write_text(json.dumps(settings | {"latent": 5, "evaluate_images": 50, "layout": "model-parallel"}))
    out = tmp_path / "first"
    assert cli.main(["train", "--config", str(file), "--rounds", "2", "--simulate", "--out", str(out)]) == 0
    done = RunConfig.from_json(json.loads((out / "config.json").read_text()))
    assert (done.rounds, done.d_nodes, done.acgan.period, done.codecs) == (2, 2, 7, {"image": "int8"})
    again = apply_settings(RunConfig(), read_config_file(out / "config.json"))
    assert again == replace(done, out=None)
    for text, error in (
        ('{"d_nods": 3}', "did you mean 'd_nodes'"),
        ('{"acgan": {"perod": 3}}', "did you mean 'acgan.period'"),
        ('{"rounds": "many"}', "rounds: expected a whole number, got 'many'"),
        ("[1]", "expected an object, got [1]"),
        ("{", "line 1"),
    ):
        file.write_text(text)
        capsys.readouterr()
        assert cli.main(["train", f"--config={file}"]) == 2
        assert error in capsys.readouterr().err
    assert cli.main(["train", "--config", str(tmp_path / "none.toml")]) == 2
    assert "none.toml: cannot be read (No such file" in capsys.readouterr().err
