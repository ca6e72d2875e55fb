"""`benchmarks.own_gan` divides its data as it says, scores and counts correctly, and trains nothing twice."""

from __future__ import annotations

import multiprocessing
import shutil
import sys
from dataclasses import replace

import pytest
import torch
from processes import forkserver

from benchmarks.findings import RESULTS
from benchmarks.own_gan import __main__ as command
from benchmarks.own_gan import images, scores
from benchmarks.own_gan.networks import make_gan
from benchmarks.own_gan.records import read_records
from benchmarks.own_gan.runs import Run
from benchmarks.own_gan.stack import Stack
from benchmarks.own_gan.studies import STUDIES

pytestmark = pytest.mark.usefixtures("one_thread")
TASK = replace(STUDIES["mlp"].task, sites=4, steps=10)
DATASET_SIZE = 60_000


@pytest.fixture(autouse=True)
def numbered_images(monkeypatch):
    """Replaces the dataset by images whose brightness is their number; its last digit is the class."""
    numbers = torch.arange(DATASET_SIZE)
    pixels = (numbers / DATASET_SIZE).view(-1, 1, 1, 1).expand(-1, 1, 14, 14)
    monkeypatch.setattr(images, "load_dataset", lambda: (pixels, numbers % 10))


def read_numbers(batch):
    return set((batch[:, 0, 0, 0] * DATASET_SIZE).round().long().tolist())


def test_any_number_of_sites_divides_the_same_images_and_has_no_test_image():
    central = read_numbers(images.divide_train_images(1)[0])
    assert len(central) == 800
    assert not central & read_numbers(images.select_test_images())
    for sites in (4, 16, 64):
        assert read_numbers(torch.cat(images.divide_train_images(sites))) == central
    for part in images.divide_train_images(16):
        assert len({number % 10 for number in read_numbers(part)}) == 2


def test_the_distance_of_a_scaled_and_shifted_set_has_its_closed_form():
    rows = torch.randn(100, 3, generator=torch.Generator().manual_seed(0))
    rows -= rows.mean(0)
    expected = 3 * 5**2 + float(rows.var(0).sum())
    assert scores.compute_frechet_distance(rows, 2 * rows + 5) == pytest.approx(expected, rel=1e-4)


def test_copies_of_the_training_images_reveal_membership():
    members, strangers = torch.eye(8).chunk(2)
    assert scores.compute_membership_auc(members, members, strangers) == 1
    assert scores.compute_membership_auc(strangers, members, strangers) == 0


@pytest.mark.parametrize("study", ["mlp-bn", "dcgan-bn"])
def test_stacked_networks_train_as_separate_ones(study):
    gans = [make_gan(STUDIES[study].task, 0) for _ in range(2)]
    networks = [torch.nn.Sequential(gan.g, gan.d).double() for gan in gans]
    stack = Stack(networks[0], 2)
    noise = torch.randn(16, 32, dtype=torch.float64)
    for network, inputs in zip([stack, *networks], [noise, *noise.chunk(2)], strict=True):
        adam = torch.optim.Adam(network.parameters(), eps=1e-3, fused=True)
        for _ in range(2):
            adam.zero_grad()
            network(inputs).square().sum().backward()
            adam.step()
    expected = [network.state_dict() for network in networks]
    torch.testing.assert_close(stack.split_state(stack.network.state_dict()), expected)


def test_md_gan_sends_three_batches_per_step_and_a_discriminator_per_epoch(tmp_path):
    discriminator_numel = 197 * 128 + 129 * 64 + 65
    outcome = Run("mlp", TASK, "md-gan", 0, tmp_path).train()
    assert outcome.nbytes == 4 * (10 * 3 * 64 * 196 + 3 * discriminator_numel)


def test_a_run_is_kept_only_for_its_own_task_and_seed(tmp_path):
    run = Run("mlp", replace(TASK, sites=1), "central", 0, tmp_path)
    outcome = run.train()
    assert run.train().timings == outcome.timings
    for variant in (replace(run, seed=1), replace(run, task=replace(run.task, learning_rate=0.1))):
        weight = variant.train().last_generators[0]["0.weight"]
        assert not torch.equal(weight, outcome.last_generators[0]["0.weight"])


def test_the_stored_runs_belong_to_the_studies():
    records = read_records(RESULTS / "own_gan.json")
    assert records
    for study, steps, sites, method, _ in records:
        assert steps == STUDIES[study].task.steps
        assert method in STUDIES[study].methods_by_sites[sites]


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_adds_to_its_results_file_and_writes_tables_and_a_picture(tmp_path, monkeypatch):
    monkeypatch.setattr(scores, "_CLASSIFIER_STEPS", 1)
    monkeypatch.setattr(command, "end_on_sigterm", lambda: None)
    monkeypatch.setattr(multiprocessing, "set_forkserver_preload", lambda _: forkserver())  # tests share it
    out = tmp_path / "results.json"
    arguments = ["own_gan", "--only", "mlp-bn", "--sites", "1", "4", "--seeds", "0", "--steps", "10"]
    arguments += ["--out", str(out), "--runs", str(tmp_path / "runs"), "--methods", "data-parallel"]
    monkeypatch.setattr(sys, "argv", arguments)
    assert command.main() == 0
    (record,) = read_records(out).values()
    assert record.nbytes > 0

    shutil.rmtree(tmp_path / "runs")
    monkeypatch.setattr(sys, "argv", [*arguments, "central"])
    assert command.main() == 0
    central, resumed = read_records(out).values()
    assert resumed == record  # including its CPU time
    assert f" {record.distance / central.distance:.2f} |" in out.with_suffix(".md").read_text()
    assert out.with_suffix(".png").exists()
