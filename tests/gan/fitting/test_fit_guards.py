"""What one party of `dance fit` cannot do to the others."""

import copy
import json
import math
import re
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import torch

from benchmarks.gpu.fit import COLOURS, write_discs
from dance.gan import Scores, SiteScores, fit
from dance.gan.fitting.guards import FeedbackLimit, LimitedGenerator, check_order, keep_hyperparameters
from dance.gan.fitting.order import Order, weigh_classes_evenly
from dance.gan.fitting.preparing import Work
from dance.gan.fitting.report import Report
from dance.gan.styled.runs import RunInfo, SiteInfo, read_info, write_folders

SITE = SiteInfo(name="a", channels=1, class_names=[], value_range=None, holds_out=True)
RUN = RunInfo(
    number=5, image_size=32, pad=False, sites=[SITE, replace(SITE, name="b")], folders=["/x/a", "/x/b"]
)


def test_only_huge_feedback_is_clipped_also_in_a_copy_of_the_generator():
    limit = FeedbackLimit(2, torch.device("cpu"))
    generator = copy.deepcopy(LimitedGenerator(RUN, limit))

    def send(gains):
        images = generator(torch.zeros(2, 64), torch.tensor([0, 1]))
        generator.zero_grad()
        images.backward(
            torch.tensor(gains)[:, None, None, None].expand_as(images) / 32
        )  # these are the norms
        return (generator.tints.grad.flatten() / (3 * 32)).tolist()

    assert send([0.5, 0.5]) == pytest.approx([0.5, 0.5])
    assert limit.take_clipped_sites() == []
    own, other = send([1e6, 0.5])
    assert (own < 30, other, limit.take_clipped_sites()) == (True, pytest.approx(0.5), [0])


@pytest.mark.parametrize(
    ("count", "noise", "site", "label"),
    [(3, 0.0, 1, 0), (2, 1e9, 1, 0), (2, math.nan, 1, 0), (2, 0.0, 0, 0), (2, 0.0, 1, 1)],
)
def test_a_site_orders_only_a_batch_of_its_own_style(count, noise, site, label):
    check_order(RUN, 2, 2, torch.randn(2, 64), torch.tensor([1, 1]), torch.tensor([0, 0]))
    inputs = torch.full((count, 64), noise), torch.full((count,), site), torch.full((count,), label)
    with pytest.raises(ValueError, match="b has ordered"):
        check_order(RUN, 2, 2, *inputs)


def test_the_hub_keeps_its_rate():
    weight = torch.nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([weight], 0.5)
    keep_hyperparameters(optimizer)
    optimizer.param_groups[0]["lr"] = 1e30
    weight.backward()
    optimizer.step()
    assert weight == -0.5


@pytest.mark.parametrize("kid", [math.nan, math.inf, -1e9])
def test_an_impossible_score_is_named_and_does_not_freeze_the_best_generator(tmp_path, capsys, kid):
    good = SiteScores(1.0, 0.01, 0.9, 0.01, 0.0, 0.0, 0.01)
    report = Report(tmp_path, RUN)
    assert report.add(Scores(1, {1: good, 2: replace(good, kid=kid)}))
    assert report.add(Scores(2, {1: replace(good, kid=0.5), 2: good}))
    assert "b has scores that are not finite" in capsys.readouterr().out


@pytest.mark.parametrize(
    "change",
    [{"channels": 9}, {"value_range": [math.nan] * 2}, {"class_names": ["a"] * 10_001}, {"class_names": [1]}],
)
def test_a_description_is_bounded(change):
    stored = json.loads(RUN.to_json())
    assert RunInfo.parse(json.dumps(stored)) == replace(RUN, folders=[])
    stored["sites"][1] |= change
    with pytest.raises(msgspec.ValidationError, match=r"sites\[1\]"):
        RunInfo.parse(json.dumps(stored))


def test_too_many_classes_are_named_before_any_process_starts():
    index = SimpleNamespace(class_names=range(10_001))
    with pytest.raises(ValueError, match="a has 10,001 classes, and a run takes 10,000"):
        Work(None, ["a"], {"a": index}, False, False, {})


def test_the_paths_of_the_folders_are_private(tmp_path):
    (tmp_path / "best").mkdir()
    for folder in (tmp_path, tmp_path / "best"):
        (folder / "fit.json").write_text(RUN.to_json())
    write_folders(tmp_path, RUN)
    assert json.loads(RUN.to_json())["folders"] == []
    assert read_info(tmp_path) == read_info(tmp_path / "best") == RUN


def test_batches_have_all_images_in_turn_or_even_classes():
    rng = np.random.default_rng(0)
    assert np.bincount(list(Order(rng, 7, None, 21))).tolist() == [3] * 7
    names = np.array(["common"] * 200 + ["rare"] * 10 + ["tiny"] * 5)
    _, counts = np.unique(
        names[list(Order(rng, 215, weigh_classes_evenly(names), 10_000))], return_counts=True
    )
    assert counts == pytest.approx([4000, 4000, 2000], abs=200)  # four standard deviations


def test_a_folder_for_each_patient_is_refused_before_any_is_read(tmp_path):
    with pytest.raises(ValueError, match="give the folder above them"):
        fit([f"P{number}" for number in range(100_000)], out=tmp_path)


GLITCH = """
import itertools, os
from dance.gan.styled import Critic

step, calls = Critic.step, itertools.count()
Critic.step = lambda *inputs: step(*inputs) * (1e6 if (next(calls), os.environ["RANK"]) == (5, "2") else 1)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_the_hub_names_the_site_whose_feedback_it_clips(tmp_path, monkeypatch, capfd):
    folders = [write_discs(tmp_path / name, colour) for name, colour in COLOURS.items()]
    (tmp_path / "sitecustomize.py").write_text(GLITCH)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    fit(folders, out=tmp_path / "run", steps=20, image_size=32, evaluate=False)
    assert re.findall(r"(\w+) has sent huge feedback", capfd.readouterr().out) == [list(COLOURS)[1]]
