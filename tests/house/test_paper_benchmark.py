"""`benchmarks.paper` times runs as a calculation by hand does, and gives the rivals real codecs."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn

from benchmarks.findings import RESULTS, load
from benchmarks.own_gan import rivals
from benchmarks.own_gan.gans import make_gan
from benchmarks.own_gan.images import Images
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.stack import Stack
from benchmarks.paper.clock import Cost, Link
from benchmarks.paper.methods import FL_GAN, MD_GAN, METHODS
from benchmarks.paper.races import TASK
from benchmarks.paper.records import Record, read_records
from benchmarks.paper.report import compute_shares, write_report
from benchmarks.paper.runs import Run
from benchmarks.paper.simulated import Simulated
from dance.bandwidth import Trace

pytestmark = pytest.mark.usefixtures("one_thread")
# One MB per second for two seconds, then a quarter of that for two more.
LINK = Link(trace=Trace(times_s=[0, 2], mbps=[8, 2]), round_trip_s=0.1)


def make_record(**fields):
    unused = dict.fromkeys(["kid", "copies", "lag", "overhead_ms"])
    return Record(race="mnist", method=MD_GAN, seed=0, steps=[1, 2, 3], preview="", **unused, **fields)


def test_steps_compute_wait_and_send_at_the_rate_of_the_moment():
    # Each step waits 0.25 + 2.5 * 0.1 s, and sends 0.75 MB. The first sends from 0.5 to 1.25 s. The second
    # sends 0.25 MB from 1.75 to 2 s, and the rest until 4 s. Then the trace repeats.
    step = Cost(cpu_s=0.25, round_trips=2.5, nbytes=750_000)
    assert LINK.time_run(step, Cost(), [1, 2, 3]) == pytest.approx([1.25, 4.0, 5.25])


def test_md_gan_fills_the_time_and_pooled_sites_pay_once():
    def train(task, seed):
        return Outcome([], 1e6 * task.steps, {"step_cpu_s": 0.5})

    steady = replace(LINK, trace=Trace(times_s=[0], mbps=[8]))
    run = Run(task=replace(TASK, steps=2, snapshot_percents=(50, 100)), seed=0, link=steady, seconds=6)
    assert Simulated(train, round_trips=1)(run).times_s == pytest.approx([2 * 1.6, 4 * 1.6])
    assert Simulated(train)(run).times_s == pytest.approx([0.5 + 2, 1 + 2])


def test_shares_compare_the_first_crossing_with_the_best_point_of_the_rivals_mean():
    theirs = [
        make_record(distances=distances, times_s=[10, 20, 30], nbytes=[50, 100, 150])
        for distances in ([9, 3, 8], [9, 7, 4])
    ]
    ours = make_record(distances=[8, 4, 5], times_s=[4, 8, 12], nbytes=[8, 16, 24])
    # Their mean is best at the second point, with 5. Ours is there three quarters of the way from 8 to 4.
    assert compute_shares([ours], theirs) == pytest.approx((7 / 20, 14 / 100))
    assert compute_shares(theirs, [ours]) is None


def test_fl_gan_delivers_later_what_its_codec_has_left_out():
    torch.manual_seed(0)
    server = nn.Linear(64, 64)
    sites = Stack(server, 2)
    sites.network.weight.data += torch.randn(2, 64, 64)
    mean = sites.network.weight.detach().mean(0)
    averager = rivals._Averager(server, sites, "eden:bits=3")
    errors = []
    for _ in range(10):
        averager.average()
        errors.append(float((server.weight.detach() - mean).std()))
    assert errors[0] > 0.1  # three bits leave about a fifth of a change, on each of two hops
    assert errors[-1] < 1e-3
    assert torch.equal(sites.network.weight[1], server.weight)


@pytest.mark.medium
@pytest.mark.parametrize("method", [FL_GAN, MD_GAN])
def test_the_rivals_send_the_bits_of_their_codecs(method, monkeypatch):
    task = replace(TASK, steps=10, total_batch=16)
    images = Images(torch.rand(100, 1, 28, 28), torch.zeros(100))
    monkeypatch.setattr(rivals, "divide_train_images", lambda _: [images] * task.sites)
    gan = make_gan(task, 0)
    numel = sum(parameter.numel() for network in (gan.g, gan.d) for parameter in network.parameters())
    bits = {FL_GAN: 2 * 3 * numel, MD_GAN: task.steps * task.site_batch * 784 * (4 + 2)}[method]
    assert bits / 8 < METHODS[method].train(task, 0).nbytes < 1.2 * bits / 8  # scales, headers and buffers


def test_the_stored_tables_are_those_of_the_stored_runs(tmp_path):
    stored = RESULTS / "paper.json"
    write_report(load(stored), read_records(stored), tmp_path / "paper.json")
    assert (tmp_path / "paper.md").read_text() == stored.with_suffix(".md").read_text()
