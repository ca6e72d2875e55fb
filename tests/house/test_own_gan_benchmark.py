"""`benchmarks.own_gan` divides its data as it says, counts bytes, and trains nothing twice."""

from __future__ import annotations

import multiprocessing
import sys
from dataclasses import replace

import pytest
import tiny_dino
import torch
from processes import forkserver

from benchmarks.findings import RESULTS, load
from benchmarks.own_gan import __main__ as command
from benchmarks.own_gan.runs import DATA_PARALLEL, LONE_SITE, Run
from benchmarks.own_gan.studies import MAIN, STUDIES, Study
from benchmarks.own_gan.tasks import Task

pytestmark = pytest.mark.usefixtures("one_thread")
TASK = Task(data="digits", network="mlp", sites=2, images_per_site=50, steps=10)


def test_sites_share_at_most_one_class_unless_they_are_iid():
    first, second = TASK.divide()
    assert len(first) == len(second) == 50
    assert first.labels.max() <= second.labels.min()
    first, second = replace(TASK, is_iid=True).divide()
    assert first.labels.max() > second.labels.min()


def test_md_gan_sends_three_batches_per_step_and_a_discriminator_per_epoch(tmp_path):
    discriminator_numel = 65 * 128 + 129 * 128 + 129
    assert Run(TASK, "MD-GAN", 0, tmp_path).train().nbytes == 10 * 4 * (3 * 32 * 64 + discriminator_numel)


def test_a_run_is_kept_only_for_its_own_task_and_seed(tmp_path):
    run = Run(TASK, "central", 0, tmp_path)
    first, same, *others = (
        variant.train().snapshots[-1][0]["layers.0.weight"]
        for variant in (run, run, replace(run, seed=1), replace(run, task=replace(TASK, steps=11)))
    )
    assert torch.equal(first, same)
    assert not any(torch.equal(first, other) for other in others)


def test_the_stored_results_have_every_run_of_every_study():
    results = load(RESULTS / "own_gan.json")
    for name, study in STUDIES.items():
        stored = [(record["seed"], record["method"]) for record in results.of(study=name)]
        assert stored == [(seed, method) for seed in study.seeds for method in study.methods]


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_resumes_and_writes_tables_and_a_picture(tmp_path, monkeypatch):
    tiny_dino.write(tmp_path)
    monkeypatch.setenv("DANCE_PRETRAINED", str(tmp_path))
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path))
    monkeypatch.setattr(command, "end_on_sigterm", lambda: None)
    monkeypatch.setattr(multiprocessing, "set_forkserver_preload", lambda _: forkserver())  # tests share it
    out = tmp_path / "results.json"
    monkeypatch.setattr(sys, "argv", ["own_gan", "--only", MAIN, "--out", str(out)])
    records = []
    for methods in [(DATA_PARALLEL,), (DATA_PARALLEL, LONE_SITE)]:
        monkeypatch.setitem(STUDIES, MAIN, Study("", TASK, methods))
        assert command.main() == 0
        records.append(load(out).records[0])
    assert records[0] == records[1]  # including the seconds that the run took
    assert records[0]["nbytes"] > 0
    assert records[0]["fid"] != records[0]["fid_eval"]
    assert LONE_SITE in out.with_suffix(".md").read_text()
    assert out.with_suffix(".png").exists()
