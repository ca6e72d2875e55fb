"""Samples as a data set: their classes and masks, the sites' tests of them, and the files for trainers."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from PIL import Image
from ports import reserved_port
from processes import HANGS_S, wait_for
from scan_files import write_picture
from sklearn.metrics import f1_score, recall_score

from dance.cli import main
from dance.gan import fit
from dance.gan.fitting.annotating import draw_masks, measure_contrasts
from dance.gan.fitting.findings import Area
from dance.gan.fitting.lessons import read_lessons
from dance.gan.styled.pairs import Pairs
from dance.gan.styled.runs import RunInfo, read_info
from dance.gan.styled.students import Examples, Symmetry, score_predictions, to_bytes, train_student

MARKUP = "<b>ring"
CPU = torch.device("cpu")


def draw_shape(seed, is_ring, side=32):
    """Returns a bright disc or ring on noise, and its mask."""
    rng = np.random.default_rng(seed)
    rows, columns = np.indices((side, side)) / side - rng.uniform(0.35, 0.65, (2, 1, 1))
    radii = np.hypot(rows, columns)
    mask = (radii < 0.3) & (radii >= 0.18 * is_ring)
    return (150 * mask + rng.integers(20, 60, mask.shape)).astype(np.uint8), mask


def fill(site, *, has_masks, count=60):
    for number in range(count):
        image, mask = draw_shape([number, *site.name.encode()], number % 2)
        write_picture(site / ("disc", MARKUP)[number % 2] / f"{number}.png", image)
        if has_masks:
            write_picture(site / "masks" / f"{number}.png", mask)
    return site


@pytest.mark.medium
@pytest.mark.parametrize(("segments", "side"), [(False, 32), (True, 32), (True, 45)])
def test_a_student_learns_and_is_scored_as_by_scikit_learn(segments, side):
    torch.manual_seed(0)
    images, masks = map(np.stack, zip(*(draw_shape(n, n % 2, side) for n in range(80)), strict=True))
    images = torch.tensor(images)[:, None] / 127.5 - 1
    targets = torch.tensor(masks).byte() if segments else torch.arange(80) % 2
    symmetry = Symmetry(turns=True)
    student = train_student(Examples.collect([(images[:60], targets[:60])]), 2, 60, symmetry, CPU)
    predictions = student.predict(to_bytes(images[60:]), symmetry)
    [score, absent] = score_predictions(predictions, targets[60:], [1, 2])
    expected = (f1_score if segments else recall_score)(targets[60:].flatten(), predictions.flatten())
    assert (score, absent) == (pytest.approx(expected), None)
    assert (predictions == targets[60:]).float().mean() > 0.93


def test_the_contrast_of_a_lesion_is_against_the_tissue_around_it():
    images = torch.full((2, 1, 64, 64), -1.0)
    images[:, :, 8:56, 8:56] = 0.1
    masks = torch.zeros(2, 1, 64, 64)
    masks[0, :, 28:37, 27:38] = 1
    contrasts = measure_contrasts(images + 0.5 * masks, masks)
    assert contrasts.flatten().tolist() == pytest.approx([0.5 * 99 / 100, 0], abs=1e-5)


@pytest.mark.parametrize(
    ("real_areas", "expected"),
    [
        ([None, None], [1, 0, 0, 0, 2, 0, 0, 0]),  # the site keeps them to itself
        ([0, 1 / 8], [1, 0, 0, 0, 2, 0, 0, 0]),
        ([2 / 8, 1 / 8], [1, 0, 0, 0, 2, 1, 0, 0]),
        ([1, 1], [1, 1, 0, 2, 2, 1, 0, 0]),
    ],
)
def test_a_faded_class_takes_only_doubtful_background_up_to_its_real_area(real_areas, expected):
    first = torch.tensor([1, 0.2, 0.05, 0, 0.4, 0.4, 0, 0.01])
    second = torch.tensor([0, 0, 0, 0.3, 0.6, 0.1, 0, 0.01])
    votes = torch.stack([1 - first - second, first, second]).clamp(min=0).view(3, 2, 2, 2).transpose(0, 1)
    batches = votes.contiguous(memory_format=torch.channels_last).split(1)
    masks, areas = draw_masks(batches, real_areas)
    assert masks.flatten().tolist() == expected
    assert areas == [1 / 8, 1 / 8]  # so that the report still shows the fading


def test_a_class_has_faded_below_two_thirds_of_its_area():
    assert [Area("x", "a", 0.019, real).has_faded for real in (0.03, 0.02, None)] == [True, False, False]


@pytest.fixture(scope="module")
def run(tmp_path_factory, networks):
    root = tmp_path_factory.mktemp("teaches")
    folders = [fill(root / "a", has_masks=True), fill(root / "b", has_masks=False)]
    return fit(folders, out=root / "run", labels=True, masks=True, steps=60, image_size=32, batch_size=2)


@pytest.mark.processes
def test_each_site_tests_the_students_and_the_page_shows_it_by_class(run):
    findings = json.loads((run / "scores.json").read_text())["findings"]
    lessons = {(lesson["site"], lesson["segments"]): lesson["classes"] for lesson in findings["lessons"]}
    assert list(lessons) == [("a", False), ("a", True), ("b", False)]
    assert sum(row["count"] for row in lessons["b", False]) == 10
    assert lessons["a", True][0]["from_own"] > 0.9
    [area] = findings["areas"]
    assert area["real"] == pytest.approx(np.pi * (0.3**2 - 0.18**2 / 2), rel=0.05)
    assert {(row["site"], row["class_name"]) for row in findings["class_copies"]} == {
        (site, name) for site in "ab" for name in ("disc", MARKUP)
    }
    page = (run / "report.html").read_text()
    assert MARKUP not in page
    for words in ("<td>&lt;b&gt;ring</td>", "a segmenter from samples alone", "a has 10", "in real images"):
        assert words in page


@pytest.mark.processes
def test_drawn_pairs_have_the_layout_of_nnunet_and_masks_that_fit_their_images(run, tmp_path):
    out = tmp_path / "Dataset001_Shapes"
    assert main(["sample", str(run), "-n", "130", "--out", str(out)]) == 0
    about = json.loads((out / "dataset.json").read_text())
    assert (about["numTraining"], about["labels"]) == (130, {"background": 0, "mask_1": 1})
    names = sorted(path.stem for path in (out / "labelsTr").iterdir())
    assert sorted(path.name for path in (out / "imagesTr").iterdir()) == [
        f"{name}_0000.png" for name in names
    ]
    images = np.stack([Image.open(out / "imagesTr" / f"{name}_0000.png") for name in names])
    masks = np.stack([Image.open(out / "labelsTr" / f"{name}.png") for name in names])
    for part in (slice(100), slice(100, None)):  # those of the site, and those of the hub
        own, other = (images[part][np.roll(masks[part], shift, 0) == 1].mean() for shift in (0, 1))
        assert own > other
    card = (out / "README.txt").read_text()
    for words in (
        "are generated",
        f"{read_info(run).number:08x}",
        "100 masks are from the sites",
        "a: KID",
        "Dice",
    ):
        assert words in card
    assert main(["sample", str(run), "-n", "130", "--out", f"{tmp_path}/pairs.npz"]) == 0
    arrays = np.load(tmp_path / "pairs.npz")
    assert np.array_equal(arrays["images"], images)
    assert np.array_equal(arrays["masks"], masks)


@pytest.mark.processes
def test_the_card_of_best_has_the_scores_of_its_run_and_no_card_has_foreign_ones(run, tmp_path):
    shutil.copytree(run / "best", tmp_path / "unscored")
    (tmp_path / "scores.json").write_text("[]")
    for folder, words in ((run / "best", "a: KID"), (tmp_path / "unscored", "No site has scored")):
        out = tmp_path / f"of_{folder.name}"
        assert main(["sample", str(folder), "-n", "2", "--out", str(out)]) == 0
        assert words in (out / "README.txt").read_text()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("flags", "pattern", "count"),
    [
        ("--no-masks", "disc/*.png", 2),
        ("--site b", "labelsTr/site2_*", 4),
        ("--classes disc", "imagesTr/*", 4),
    ],
)
def test_the_other_ways_to_draw(run, tmp_path, flags, pattern, count):
    assert main(["sample", str(run), "-n", "4", "--out", str(tmp_path), *flags.split()]) == 0
    assert len(list(tmp_path.glob(pattern))) == count


@pytest.mark.processes
@pytest.mark.parametrize(
    "answer",
    [None, "x", {False: 3}, {False: ([float("nan")] * 2, [0.5] * 2, [1, 1])}, {True: ([7.0], [0.5], [1])}],
)
def test_an_answer_that_is_no_score_is_left_out(run, answer):
    assert read_lessons(read_info(run), {1: answer}) == []


@pytest.mark.processes
def test_only_new_runs_have_the_teacher(run):
    description = json.loads((run / "fit.json").read_text())
    assert description.pop("teaches_classes")
    assert not RunInfo.parse(json.dumps(description)).teaches_classes


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_invited_sites_annotate_only_if_they_agree_through_ctrl_c_and_the_loss_of_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    hub_flags = "--masks --labels --image-size 32 --batch-size 2 --steps 210"
    commands = {
        "hub": hub_flags,
        "a": "a --labels --masks",
        "b": "b --labels --masks --no-share-scores",
        "c": "c --labels",
    }
    for name in "abc":
        fill(Path(name), has_masks=True)
    with reserved_port() as port:
        assert main(["invite", f"127.0.0.1:{port}", *"abc"]) == 0

    def start():
        processes = {}
        for name, flags in commands.items():
            command = [sys.executable, "-m", "dance", "fit", *flags.split(), "--out", f"at-{name}"]
            with open(f"{name}.log", "wb") as log:
                processes[name] = subprocess.Popen(
                    [*command, "--invitation", f"{name}.invitation"], stdout=log, stderr=log
                )
        wait_for(lambda: "annotating" in Path("hub.log").read_text(), *processes.values())
        return processes

    processes = start()
    for process in processes.values():
        process.send_signal(signal.SIGINT)
    assert [process.wait(HANGS_S) for process in processes.values()] == [130] * 4
    processes = start()
    for each in (*psutil.Process(processes["a"].pid).children(recursive=True), processes["a"]):
        os.kill(each.pid, signal.SIGKILL)
    codes = {name: process.wait(HANGS_S) for name, process in processes.items()}
    logs = {name: Path(f"{name}.log").read_text() for name in commands}
    assert codes == {"hub": 0, "a": -9, "b": 0, "c": 0}, logs
    assert not any("Traceback" in log for log in logs.values())
    assert re.search("warning: a has annotated only [012]0* samples", logs["hub"])
    assert "annotates no samples unless" in logs["c"]
    masks = Pairs.load(Path("at-hub"), read_info(Path("at-hub"))).masks
    assert (len(masks[1]), 2 in masks) == (300, False)
    findings = json.loads(Path("at-hub/scores.json").read_text())["findings"]
    assert {lesson["site"] for lesson in findings["lessons"]} == {"c"}
    assert [area["real"] for area in findings["areas"] if area["site"] == "b"] == [None]
    assert "a segmenter from samples alone" in logs["b"]


@pytest.mark.processes
def test_a_site_that_is_away_the_second_time_keeps_its_masks(run):
    pairs = Pairs.load(run, read_info(run))
    assert list(replace(pairs, masks={}).keep_earlier_masks(run).masks) == [0]
    assert not replace(pairs, masks={}, step=61).keep_earlier_masks(run).masks
