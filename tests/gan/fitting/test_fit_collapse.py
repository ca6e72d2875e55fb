"""What keeps samples from becoming one image, and what a run says if they have."""

import json
import math
import shutil
from collections import defaultdict
from dataclasses import replace
from statistics import fmean

import numpy as np
import pytest
import torch
from fitted_runs import describe_run, write_run
from safetensors.torch import load_file

from benchmarks.gpu.fit import COLOURS, write_discs
from dance.cli import main
from dance.gan import Scores, SiteScores, fit
from dance.gan.fitting.failures import find_failures
from dance.gan.fitting.history import History
from dance.gan.fitting.report import format_ending
from dance.gan.styled import DistanceFloor, Generator
from dance.gan.styled.runs import read_info
from dance.gan.styled.variety import measure_variety

NOISE_WEIGHT = "levels.0.noise_maps.weight"
GOOD = SiteScores(0.02, 0.002, 0.9, 0.03, 0.0, 0.0, 0.01)


def measure_distances(first, second):
    """Of two images of 64 pixels, at 32 and at 8."""
    gap = (first - second).double().numpy()
    gap -= gap.mean((1, 2), keepdims=True)
    blocks = [gap.reshape(-1, side, 64 // side, side, 64 // side).mean((2, 4)) for side in (32, 8)]
    return [math.sqrt(np.mean(block**2)) for block in blocks]


@pytest.mark.parametrize("batch_size", [1, 2, 7])
def test_the_floor_equals_a_loop_over_the_samples(batch_size):
    torch.manual_seed(batch_size)
    floor = DistanceFloor(5)
    latest = {}
    real_distances = defaultdict(list)
    losses = []
    for _ in range(12):
        labels = torch.randint(5, (batch_size,))
        real = torch.randn(batch_size, 3, 64, 64) * (1 + labels[:, None, None, None])
        fake = real.flip(2) * torch.rand(batch_size, 1, 1, 1) + torch.randn(batch_size, 3, 1, 1)
        pairs = []
        for label, image, sample in zip(labels.tolist(), real, fake, strict=True):
            if label in latest:
                real_distances[label].append(measure_distances(image, latest[label][0]))
                pairs.append((label, measure_distances(sample, latest[label][1])))
            latest[label] = (image, sample)
        expected = sum(
            max(0, math.log((0.7 * fmean(wanted) + 0.01) / (distance + 0.01)))
            for label, distances in pairs
            for wanted, distance in zip(zip(*real_distances[label], strict=True), distances, strict=True)
        )
        losses.append(float(floor.compute_generator_loss(real, fake, labels)))
        assert losses[-1] == pytest.approx(3 * expected / batch_size, abs=1e-4)
    assert max(losses) > 0.1


@pytest.mark.parametrize(
    ("batch_size", "side", "dtype"),
    [(1, 32, torch.float32), (4, 45, torch.bfloat16), (1, 256, torch.float32)],
)
def test_the_floor_parts_the_samples_of_a_rare_class_alone(batch_size, side, dtype):
    """Each class has one gain on its noise. Class 1 is rare and has collapsed; class 2 has one real image."""
    torch.manual_seed(0)
    gains = torch.tensor([1.0, 0.05, 0.05], requires_grad=True)
    optimizer = torch.optim.SGD([gains], 0.01 * batch_size)
    floor = DistanceFloor(3)
    for step in range(100):
        labels = torch.tensor([2 * (step % 2)] * (batch_size - 1) + [(0, 0, 2, 2, 1)[step % 5]])
        real, noise = torch.randn(2, batch_size, 1, 16, 16).repeat_interleave(16, 3).repeat_interleave(16, 4)
        real, noise = (torch.nn.functional.interpolate(x, side) for x in (real, noise))
        real[labels == 2] = 0.5
        fake = gains[labels, None, None, None] * noise
        optimizer.zero_grad()
        floor.compute_generator_loss(real.to(dtype), fake.to(dtype), labels).backward()
        optimizer.step()
    gains = gains.tolist()
    assert gains[0] == pytest.approx(1, abs=0.05)
    assert 0.65 < gains[1] < 1.3
    assert gains[2] == pytest.approx(0.05)


def test_equal_samples_have_a_finite_gradient():
    fake = torch.zeros(4, 1, 32, 32, requires_grad=True)
    loss = DistanceFloor().compute_generator_loss(torch.randn(4, 1, 32, 32), fake)
    loss.backward()
    assert loss > 0
    assert fake.grad.isfinite().all()


@pytest.mark.parametrize("share", [0.0, 0.1, 0.5, 1.0])
def test_variety_is_the_part_of_the_edges_that_differs(share):
    torch.manual_seed(0)
    images = math.sqrt(1 - share**2) * torch.randn(1, 3, 16, 16) + share * torch.randn(200, 3, 16, 16)
    assert measure_variety(
        images * (1 + torch.rand(200, 1, 1, 1)) + torch.randn(200, 3, 1, 1)
    ) == pytest.approx(share, rel=0.08, abs=1e-5)


def test_blank_images_and_nan_have_no_variety():
    assert [measure_variety(torch.full((4, 1, 32, 32), value)) for value in (1.0, math.nan)] == [0, 0]


def build_collapsed(info, row):
    """The site or class with this number among both shuts the noise out of the last layer."""
    torch.manual_seed(0)
    net = info.build_generator().requires_grad_(False)
    net.last_norm.weight[:16] = 0
    if row is not None:
        net.last_norm.weight[16 + row] = torch.tensor([-1 / 3] * 24 + [1.0] * 24)
    return net


@pytest.mark.parametrize(
    ("flags", "warned_sites"), [("", "abc"), ("--site b", "b"), ("--classes x", ""), ("--site c", "")]
)
def test_drawing_names_the_collapsed_sites_and_classes_that_it_draws(tmp_path, capsys, flags, warned_sites):
    info = describe_run({"a": ["x", "y"], "b": ["x", "y"], "c": ["x"]})
    write_run(tmp_path, info, build_collapsed(info, 4), {})
    assert main(["sample", str(tmp_path), "-n", "4", *flags.split()]) == 0
    for text in (capsys.readouterr().out, (tmp_path / "generated" / "README.txt").read_text()):
        assert text.count("have collapsed") == text.count("begin a new run") == len(warned_sites)
        assert all(f"{site}'s samples of the class 'y' have collapsed" in text for site in warned_sites)


@pytest.mark.parametrize(
    ("classes", "row", "expected"), [([], 0, []), (["x", "y", "z"], 0, []), (["x", "y", "z"], 2, [["y"]])]
)
def test_samples_may_be_alike_if_they_cover_the_real_images_but_not_one_class_alone(classes, row, expected):
    info = describe_run({"a": classes})
    net = build_collapsed(info, row)
    if row == 0:  # a faint variety, alike in all classes
        net.last_norm.weight[16, :24] = -0.333
    assert find_failures(net, info, History(), 800).collapses
    failures = find_failures(net, info, History({800: Scores(800, {1: GOOD})}, 800), 800)
    assert [collapse.class_names for collapse in failures.collapses] == expected


@pytest.mark.parametrize(
    ("change", "words", "advises_steps"),
    [
        ({}, "done; look", True),
        ({"kid": 0.028, "coverage": 0.8}, "done; look", True),
        ({"kid": 0.05, "kid_error": 0.02}, "done; look", True),
        ({"kid": 0.05}, "step 400 has a KID of 0.020", False),
        ({"coverage": 0.5}, "getting worse", False),
        ({"coverage": 0.1}, "the samples of a have failed", False),
    ],
)
def test_a_run_that_gets_worse_points_to_its_best_generator(tmp_path, capsys, change, words, advises_steps):
    info = describe_run({"a": []})
    net = build_collapsed(info, None)
    write_run(tmp_path, info, net, {400: GOOD, 800: replace(GOOD, **change)}, best_step=400)
    history = History.read(tmp_path, info)
    ending = format_ending(tmp_path, 800, find_failures(net, info, history, 800), has_scores=True)
    assert main(["sample", str(tmp_path), "-n", "2", "--out", f"{tmp_path}/drawn.npz"]) == 0
    printed = capsys.readouterr().out
    assert words in ending
    assert ("--steps" in ending + printed) == advises_steps
    assert [f"dance sample {tmp_path}/best" in text for text in (ending, printed)] == [not advises_steps] * 2
    assert not find_failures(net, info, history, 400).describe(tmp_path / "best")


def test_a_young_run_with_a_low_coverage_needs_more_steps(tmp_path):
    info = describe_run({"a": []})
    history = History({10: Scores(10, {1: replace(GOOD, coverage=0.11)})}, 10)
    failures = find_failures(build_collapsed(info, None), info, history, 10)
    assert failures.describe(tmp_path) == ["a's samples cover only 11% of its images; try more --steps"]


def test_damaged_scores_are_named_since_they_may_tell_of_copies(tmp_path, capsys):
    info = describe_run({"a": []})
    write_run(tmp_path, info, build_collapsed(info, None), {})
    (tmp_path / "scores.json").write_text("{")
    assert main(["sample", str(tmp_path), "-n", "2", "--out", f"{tmp_path}/drawn.npz"]) == 1
    assert "scores.json: damaged" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_the_hub_sees_a_collapse_without_scores(tmp_path, capfd):
    site = tmp_path / "a"
    for name, colour in zip(("<b>x", "y"), COLOURS.values(), strict=True):
        write_discs(site / name, colour, 10)
    info = describe_run({"a": ["<b>x", "y"]})
    write_run(tmp_path, info, build_collapsed(info, 1), {})
    settings = {"steps": 1, "image_size": 32, "labels": True, "evaluate": False}
    run = fit(site, out=tmp_path / "run", start_from=str(tmp_path), **settings)
    *_, warning, ending = capfd.readouterr().out.splitlines()
    assert "a's samples of the class '<b>x' have collapsed" in warning
    assert "have failed" in ending
    assert "--steps" not in ending
    assert "&lt;b&gt;x&#39; have collapsed" in (run / "report.html").read_text()
    assert not (run / "best").exists()


@pytest.mark.slow
@pytest.mark.released
@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_only_a_new_run_has_the_new_recipe(tmp_path):
    site = write_discs(tmp_path / "a", COLOURS["red"], 20)
    settings = {"image_size": 32, "evaluate": False}
    new = fit(site, out=tmp_path / "new", steps=2, **settings)
    first = load_file(new / "generator.safetensors")[NOISE_WEIGHT]
    torch.manual_seed(0)
    assert torch.equal(first, 2 * Generator(3, 32, 1).state_dict()[NOISE_WEIGHT])
    old = shutil.copytree(new, tmp_path / "old")
    description = json.loads((old / "fit.json").read_text())
    del description["keeps_variety"]
    (old / "fit.json").write_text(json.dumps(description))
    fit(site, out=old, steps=4, **settings)
    assert not read_info(old).keeps_variety
    assert not torch.equal(first, load_file(old / "generator.safetensors")[NOISE_WEIGHT])


def test_one_shape_in_several_sizes_has_collapsed_but_several_shapes_in_one_blob_have_not():
    torch.manual_seed(0)
    rows, columns = torch.meshgrid(*[torch.linspace(-1, 1, 64)] * 2, indexing="ij")
    radii = 0.5 + 0.02 * torch.randn(16, 1, 1, 1)
    blobs = torch.sigmoid(10 * (radii - torch.hypot(rows, columns)))
    textures = 0.15 * torch.nn.functional.interpolate(torch.randn(16, 1, 16, 16), 64)
    assert measure_variety(blobs * (1 + textures[0])) < 0.6
    assert measure_variety(blobs * (1 + textures)) > 0.7
