"""A generator whose scores have found training images gives no samples, through any entrance."""

import json
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from fitted_runs import describe_run, write_run

from dance.cli import main
from dance.gan import FitConfig, MixedBatches, load_generator
from dance.gan.fitting.findings import ClassCopies, Findings
from dance.gan.fitting.history import History
from dance.gan.fitting.inheriting import describe_parent
from dance.gan.fitting.outputs import export_generator, save_generator
from dance.gan.fitting.report import Report
from dance.gan.fitting.sharing import Sender
from dance.gan.scores.at_sites.table import Scores, SiteScores
from dance.gan.scores.scorer import Evaluation
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.students import Student, Symmetry

INFO = describe_run({"a": ["x", "y"], "b": ["x", "y"]})
RUN = Path("run")
SOUND = SiteScores(
    kid=0.2, coverage=0.9, colour=0.01, copies=0.01, kid_error=0.1, coverage_error=0.1, copies_error=0.01
)
COPYING = replace(SOUND, kid=0.1, copies=0.9)


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["site", "class", "absent site"])
def copying_run(request):
    """A site that is absent from the last scores has found the copies before."""
    net = INFO.build_generator()
    write_run(RUN, INFO, net, {})
    history = History({400: Scores(400, {1: COPYING}), 800: Scores(800, {1: COPYING, 2: SOUND})})
    if request.param == "class":
        history.scores[800] = Scores(800, {1: SOUND, 2: SOUND})
        history.findings = Findings([ClassCopies("a", "y", 1.0, 75)])
    elif request.param == "absent site":
        history.scores[800] = Scores(800, {2: SOUND})
    (RUN / "scores.json").write_text(json.dumps(history.store(INFO)))
    masks = {0: torch.zeros(100, 32, 32, dtype=torch.uint8)}
    Pairs(INFO, 800, net, masks, Student(3, 2, segments=True), Symmetry()).save(RUN)
    return history


def test_nothing_is_drawn_exported_or_taught(copying_run, capsys):
    before = sorted(Path().rglob("*"))
    for flags in ("", "--no-masks", "--site b", "--out x.npz", "--out x.pt2", "--all-classes --out x.png"):
        assert main(["sample", "run", *flags.split()]) == 2
        assert "copy its training images" in capsys.readouterr().err
    for call in (load_generator, lambda run: MixedBatches(run, "a")):
        with pytest.raises(ValueError, match="allow_copies"):
            call("run")
    with pytest.raises(ValueError, match="inherit real images"):
        describe_parent(FitConfig(folders=(), image_size=32, start_from="run"))
    export_generator(RUN)
    assert sorted(Path().rglob("*")) == before
    assert len(load_generator("run", allow_copies=True).sample(2)) == 2


def test_the_generator_is_not_shared(copying_run):
    questions = []
    gan = SimpleNamespace(step=800, ask=lambda question: questions.extend(map(question, (1, 2))) or {})
    Sender(gan, RUN, INFO).deliver(copying_run)
    assert questions == [None, None]


def test_the_run_keeps_no_picture_and_its_best_generator_is_an_earlier_one():
    net = INFO.build_generator()
    report = Report(RUN, INFO)
    traffic = SimpleNamespace(fetch=lambda rank: {})
    for step, row in ((400, SOUND), (800, COPYING)):
        save_generator(RUN, net, INFO, step)
        if report.add(Scores(step, {1: row, 2: row})):
            save_generator(RUN / "best", net, INFO, step)
        report.write(traffic, {}, Findings())
        assert (RUN / "samples.png").exists() == (row is SOUND)
        assert ("generated images" in (RUN / "report.html").read_text()) == (row is SOUND)
    with pytest.raises(ValueError, match="take run/best"):
        load_generator(RUN)
    assert load_generator(RUN / "best").round == 400


def test_a_judged_run_of_dance_train_is_refused_too():
    scores = {"kid": 0.1, "kid_error": 0.1, "coverage": 0.9, "recall": 0.9, "feature_copies": None}
    RUN.mkdir()
    row = asdict(Evaluation(copies=0.5, num_images=1000, **scores))
    (RUN / "evaluation.json").write_text(json.dumps({"rows": {"run": row}}))
    with pytest.raises(ValueError, match="50% of its samples copy"):
        load_generator(RUN)
