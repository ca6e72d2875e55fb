"""`benchmarks.own_gan` divides its data as it says, scores and counts correctly, and trains nothing twice."""

from __future__ import annotations

import multiprocessing
import shutil
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from PIL import Image
from processes import forkserver

from benchmarks.findings import RESULTS
from benchmarks.own_gan import __main__ as command
from benchmarks.own_gan import images, runs, scores
from benchmarks.own_gan.gans import join_networks, make_gan
from benchmarks.own_gan.records import read_records
from benchmarks.own_gan.runs import Run
from benchmarks.own_gan.stack import Stack
from benchmarks.own_gan.studies import STUDIES
from dance.lowrank.budget import Budget

pytestmark = pytest.mark.usefixtures("one_thread")
TASK = replace(STUDIES["rules"].task, network="mlp", sites=4, steps=10, total_batch=800)
DATASET_SIZE = 6000


@pytest.fixture(autouse=True)
def numbered_images(monkeypatch):
    """Replaces the datasets by images whose brightness is their number; its last digit is the class."""
    numbers = torch.arange(DATASET_SIZE)
    pixels = (numbers / DATASET_SIZE).view(-1, 1, 1, 1).expand(-1, 1, 28, 28)
    labels = numbers % 10
    data = SimpleNamespace(
        images=pixels[:4000], labels=labels[:4000], test_images=pixels[4000:], test_labels=labels[4000:]
    )
    monkeypatch.setattr(images, "load_dataset", lambda _: data)
    monkeypatch.setattr(images, "_load_images", images._load_images.__wrapped__)


def read_numbers(part):
    return set((part.pixels[:, 0, 9, 9] * DATASET_SIZE).round().long().tolist())


@pytest.mark.parametrize(
    ("study", "sites", "count"), [("dcgan", 4, 3200), ("pix2pix", 16, 3200), ("published", 10, 3000)]
)
def test_the_sites_divide_the_images_of_central_training_and_have_no_test_image(study, sites, count):
    task = STUDIES[study].task
    (central,) = images.divide_train_images(task)
    parts = images.divide_train_images(replace(task, sites=sites))
    assert sum(map(len, parts)) == len(read_numbers(central)) == count
    assert read_numbers(images.join_images(parts)) == read_numbers(central)
    assert not read_numbers(central) & read_numbers(images.load_test_images(task))


def test_each_of_16_sites_has_one_or_two_classes():
    for part in images.divide_train_images(replace(TASK, sites=16)):
        assert len({number % 10 for number in read_numbers(part)}) <= 2


def test_photographs_are_found_at_any_depth_and_none_is_both_trained_on_and_held_out(tmp_path, monkeypatch):
    monkeypatch.setattr(images, "_HELD_OUT_FLOWERS", 2)
    for number, folder in enumerate(["roses", "a/roses", "dandelion", "a/b/sunflowers", "roses", "tulips"]):
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        Image.new("L", (40, 30), 40 * number).save(tmp_path / folder / f"{number}.jpg")
    task = replace(STUDIES["residual"].task, photographs=tmp_path)
    both = images.join_images([*images.divide_train_images(task), images.load_test_images(task)])
    assert sorted(((both.pixels[:, 0, 0, 0] + 1) * 127.5 / 40).round().tolist()) == [0, 1, 2, 3, 4]


def test_the_distance_of_a_scaled_and_shifted_set_has_its_closed_form():
    rows = torch.randn(100, 3, generator=torch.Generator().manual_seed(0))
    rows -= rows.mean(0)
    expected = 3 * 5**2 + float(rows.var(0).sum())
    assert scores.compute_frechet_distance(rows, 2 * rows + 5) == pytest.approx(expected, rel=1e-4)


def test_stacked_networks_train_as_separate_ones():
    task = STUDIES["pix2pix"].task  # which has BatchNorm, and draws no noise
    gans = [make_gan(task, 0) for _ in range(2)]
    for gan in gans:
        gan.g.double()
        gan.d.double()
    stacked = join_networks(task, Stack(gans[0].g, 2), Stack(gans[0].d, 2))
    real = images.Images(*torch.randn(2, 4, 1, 28, 28, dtype=torch.float64))
    for gan, batch in zip([stacked, *gans], [real, *real.split(2)], strict=True):
        for adam in (gan.g_adam, gan.d_adam):
            adam.param_groups[0]["eps"] = 1e-6 / len(batch)  # a stack's loss is the mean over its copies
        gan.step(batch)
        gan.step(batch)
    for stack, networks in [(stacked.g, [gan.g for gan in gans]), (stacked.d, [gan.d for gan in gans])]:
        expected = [network.state_dict() for network in networks]
        torch.testing.assert_close(stack.split_state(stack.network.state_dict()), expected)


@pytest.mark.parametrize("study", ["dcgan", "residual", "pix2pix"])
def test_one_bit_is_the_floor_of_the_networks_that_train_synchronously(study):
    gan = make_gan(STUDIES[study].task, 0)
    for network in (gan.g, gan.d):
        budget = Budget(parameter.shape for parameter in network.parameters())
        assert budget.choose_floor_bits(under_muon=False) == 1


def test_a_run_is_kept_only_for_its_own_task_and_seed(tmp_path):
    run = Run("rules", replace(TASK, sites=1, total_batch=4), "central", 0, tmp_path)
    outcome = run.train()
    assert run.train().timings == outcome.timings
    for variant in (replace(run, seed=1), replace(run, task=replace(run.task, learning_rate=0.1))):
        weight = variant.train().snapshots[-1][0]["0.weight"]
        assert not torch.equal(weight, outcome.snapshots[-1][0]["0.weight"])


def test_the_stored_runs_belong_to_the_studies():
    records = read_records(RESULTS / "own_gan.json")
    assert records
    for study, steps, sites, method, _ in records:
        assert steps == STUDIES[study].task.steps
        assert method in STUDIES[study].methods_by_sites[sites]


def test_the_command_asks_for_the_photographs_before_it_trains(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["own_gan", "--out", str(tmp_path / "results.json")])
    with pytest.raises(SystemExit, match="pass the folder of flower_photos"):
        command.main()


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_adds_to_its_results_file_and_writes_tables_and_a_picture(tmp_path, monkeypatch):
    distances = iter([3.0, 2.0])
    monkeypatch.setattr(runs, "score_samples", lambda *_: {"distance": next(distances)})
    monkeypatch.setattr(command, "end_on_sigterm", lambda: None)
    monkeypatch.setattr(multiprocessing, "set_forkserver_preload", lambda _: forkserver())  # tests share it
    out = tmp_path / "results.json"
    arguments = ["own_gan", "--only", "dcgan", "--sites", "1", "4", "--seeds", "0", "--steps", "10"]
    arguments += ["--out", str(out), "--runs", str(tmp_path / "runs"), "--methods", "synchronous"]
    monkeypatch.setattr(sys, "argv", arguments)
    assert command.main() == 0
    (record,) = read_records(out).values()
    assert record.nbytes > 0

    shutil.rmtree(tmp_path / "runs")
    monkeypatch.setattr(sys, "argv", [*arguments, "central"])
    assert command.main() == 0
    _, resumed = read_records(out).values()
    assert resumed == record  # including its CPU time
    assert " 1.50 |" in out.with_suffix(".md").read_text()
    assert out.with_suffix(".png").exists()
