"""A run says when it has collapsed or its FID cannot be trusted, and keeps its best generator."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from dance.cli import main
from dance.data import ImageData, load
from dance.gan import RunConfig, load_generator
from dance.gan.builtin.output import collapse
from dance.gan.builtin.output.files import read_metrics
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.run import train
from dance.gan.scores import classifier

pytestmark = pytest.mark.slow


def line(done: int, fid: float | None, variety: float = 0.4, **others: Any) -> dict[str, Any]:
    same = {"num_images": 100, "num_real": 100, "fid_real": 3.0}
    return {"round": done, "fid": fid, "variety": variety, **same, **others}


@pytest.mark.parametrize(
    ("lines", "real", "words", "best"),
    [
        ([line(500, 9), line(1000, 2.5), line(2900, 482)], 0.5, "from 2.5 after round 1000 to 482", False),
        ([line(500, 1), line(1000, 8)], 0.5, None, False),  # within the noise of real images
        ([line(500, 30), line(1000, 60)], 0.5, None, False),
        ([line(500, 30), line(1000, 20)], 0.5, None, True),
        ([line(500, 30), line(1000, 200, num_real=20)], 0.5, None, True),  # resumed with other images
        ([line(10, 300, 0.01)], 0.5, None, True),
        ([line(500, 300, 0.05)], 0.5, "10% of the variety of real images", False),
        ([line(500, None), line(1000, None, 0.02)], None, "5% of the variety of earlier ones", False),
        ([{"round": 500, "fid": 20}, line(1000, None)], None, None, True),  # begun by an earlier version
    ],
)
def test_the_rules(lines: list[dict[str, Any]], real: float | None, words: str | None, best: bool) -> None:
    *earlier, last = lines
    found = collapse.collapse(last, earlier, real)
    assert words in found if words and found else words is found
    assert collapse.is_best(last | ({"collapsed": found} if found else {}), earlier) == best


@pytest.mark.usefixtures("no_export")
def test_a_collapsed_run_says_so_and_keeps_its_best_generator(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    real = load("digits").images

    def sample(generator: FinishedGenerator, num_images: int, *, raw: bool = False) -> torch.Tensor:
        """Real digits, and from round 3 on only the first. When real training collapses is up to rounding."""
        return real[torch.arange(num_images) * (generator.tensors["ema.rounds"] < 3)]

    monkeypatch.setattr(FinishedGenerator, "sample", sample)
    config = RunConfig(algorithm="standalone", rounds=2, ema=0, evaluate_images=200, out=str(tmp_path))
    assert "collapsed" not in train(config).summary
    good = load_generator(tmp_path).sample(10)
    assert main(["train", "--resume", str(tmp_path), "--rounds", "5", "--evaluate-every", "1"]) == 0
    printed = capsys.readouterr().out
    assert re.findall(r"the generator has collapsed after round (\d+): FID rose", printed) == ["3"]
    remedy = f"`dance sample {tmp_path / 'best'}` uses the best generator, of round 2;"
    assert remedy in printed.split("done")[-1]
    assert not torch.equal(load_generator(tmp_path).sample(10), good)
    assert "do not trust this FID: it compares only 200 images" in printed
    assert "FID rose" in json.loads((tmp_path / "summary.json").read_text())["collapsed"]
    assert torch.equal(load_generator(tmp_path / "best").sample(10), good)
    with pytest.raises(ValueError, match="only a part of a run"):
        train(RunConfig(resume=str(tmp_path / "best")))


@pytest.mark.parametrize("algorithm", ["experts", "ac-gan", "fl-gan"])
def test_the_kept_generator_is_the_evaluated_one(algorithm: Any, tmp_path: Path) -> None:
    config = RunConfig(algorithm=algorithm, d_nodes=2, rounds=3, simulate=True, evaluate_images=20)
    train(replace(config, out=str(tmp_path), conditional=algorithm == "fl-gan"))
    assert read_metrics(tmp_path / "metrics.jsonl")[-1]["variety"] > 0
    assert torch.equal(load_generator(tmp_path / "best").sample(10), load_generator(tmp_path).sample(10))


@pytest.mark.parametrize(
    ("shape", "accuracy", "words"),
    [
        ((1, 8, 8), 0.9, None),
        ((1, 8, 8), None, "autoencoder"),
        ((1, 8, 8), 0.3, "badly (30%; guessing: 10%)"),
        ((3, 24, 24), 0.9, "only 1,797 photographs"),
    ],
)
def test_doubts_about_the_fid(
    shape: tuple[int, int, int], accuracy: float | None, words: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(classifier, "_load_or_train", lambda *_: accuracy)
    labels = None if accuracy is None else load("digits").labels
    images = torch.zeros(1797, *shape)
    data = ImageData(
        name="own", images=images, labels=labels, test_images=images[:500], test_labels=None, num_classes=10
    )
    found = classifier.Classifier(data).doubt(1000)
    assert words in found if words and found else words is found
