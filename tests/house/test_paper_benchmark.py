"""The rivals of `benchmarks.paper` do what their definitions say, and its tables follow from its runs."""

from __future__ import annotations

from dataclasses import fields, replace

import pytest
import torch
from processes import run_ranks
from torch import nn
from torch.nn.functional import interpolate

from benchmarks.findings import RESULTS, load
from benchmarks.paper.attached import pass_on
from benchmarks.paper.cells import report as cells_report
from benchmarks.paper.distances import compute_frechet_distance
from benchmarks.paper.entries import TRIAL_SEED, Entry
from benchmarks.paper.images import Images
from benchmarks.paper.nodes import Average
from benchmarks.paper.races import CLASSES
from benchmarks.paper.records import Record, compute_time_share
from benchmarks.paper.report import write_report
from benchmarks.paper.rivals import Alone, Averager
from benchmarks.paper.styled import StyledGan
from benchmarks.paper.wire import read_vector

pytestmark = pytest.mark.usefixtures("one_thread")


def make_record(**values):
    return Record(**{field.name: None for field in fields(Record)} | values)


def test_the_share_compares_the_first_crossing_with_the_best_point_of_the_rivals_mean():
    theirs = [make_record(distances=distances, times_s=[10, 20, 30]) for distances in ([9, 3, 8], [9, 7, 4])]
    ours = make_record(distances=[8, 4, 5], times_s=[4, 8, 12])
    # Their mean is best at the second point, with 5. Ours is there three quarters of the way from 8 to 4.
    assert compute_time_share([ours], theirs) == pytest.approx(7 / 20)
    assert compute_time_share(theirs, [ours]) is None


def test_the_distance_of_a_scaled_and_shifted_set_has_its_closed_form():
    rows = torch.randn(100, 3, generator=torch.Generator().manual_seed(0))
    rows -= rows.mean(0)
    expected = 3 * 5**2 + float(rows.var(0).sum())
    assert compute_frechet_distance(rows, 2 * rows + 5) == pytest.approx(expected, rel=1e-4)


def test_an_entry_waits_for_all_trials_and_takes_the_best():
    methods = [Alone(learning_rate=rate) for rate in (1, 2, 3)]
    race = replace(CLASSES, trials={"alone": methods})
    records = [
        make_record(race=race.name, method=str(method), seed=TRIAL_SEED, distance=distance, kid=kid)
        for method, distance, kid in zip(methods, (1, 2, 5), (5, 2, 1), strict=True)
    ]
    entry = Entry("alone", changes={"augments": True})
    assert race.choose_method(entry, records[:2]) is None
    assert race.choose_method(entry, records) == Alone(learning_rate=2, augments=True)


def test_a_round_counts_in_the_average_for_each_of_its_steps():
    generator = nn.Linear(1, 1)
    average = Average(generator)
    for value, steps in [(3.0, 1), (7.0, 2)]:
        generator.weight.data.fill_(value)
        average.update(steps)
    expected = (0.98**2 * 3 + 0.98 * 7 + 7) / (0.98**2 + 0.98 + 1)
    assert average.copy_state()["weight"].item() == pytest.approx(expected)


def average_one_change(rank, codec, overlaps):
    """Returns the distance from the true mean after each round, and the mean of a buffer."""
    torch.manual_seed(0)
    network = nn.BatchNorm1d(2048)
    changes = torch.randn(2, 2048)
    averager = Averager(network, codec, overlaps=overlaps)
    if rank:
        network.bias.data += changes[rank - 1]
        network.running_mean.fill_(rank)
    errors = []
    for _ in range(10):
        averager.contribute(1.0) if rank else averager.serve(range(1, 3))
        errors.append((network.bias - changes.mean(0)).std().item())
    averager._thread.shutdown()
    return errors, network.running_mean.mean().item()


@pytest.mark.processes
@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("codec", ["none", "eden:bits=3"])
def test_fl_gan_delivers_the_mean_and_later_what_its_codec_has_left_out(codec, overlaps):
    (hub_errors, buffer), *sites = run_ranks(average_one_change, 3, codec, overlaps)
    assert buffer == 1.5
    assert hub_errors[-1] < 1e-4  # each round leaves about a fifth of the rest
    for errors, _ in sites:
        assert (errors[0] < 1e-6) == (codec == "none" and not overlaps)
        assert errors[-1] < 1e-4


def average_unequal_rounds(rank):
    """The first site has taken one step of size 1, and the second four of size 3."""
    network = nn.BatchNorm1d(1)
    averager = Averager(network, "none", overlaps=False)
    steps, size = [(0, 0), (1, 1), (4, 3)][rank]
    network.bias.data += steps * size
    averager.contribute(2 / steps) if rank else averager.serve(range(1, 3))
    return network.bias.item()


@pytest.mark.processes
def test_fl_gan_can_count_each_site_for_equally_many_steps():
    assert list(run_ranks(average_unequal_rounds, 3)) == [2 * (1 + 3) / 2] * 3


def swap(rank):
    network = nn.Linear(1, 1)
    network.weight.data.fill_(rank)
    pass_on(network, "none", range(3), None)
    return network.weight.item()


@pytest.mark.processes
def test_md_gan_passes_each_discriminator_to_the_next_site():
    assert list(run_ranks(swap, 3)) == [2, 0, 1]


def test_a_style_is_what_only_its_site_trains():
    nets = StyledGan(32, 3, 0.0, lambda images: [interpolate(images, 16)])
    nets.d.heads = nets.d.heads[:1]
    nets.d.common, nets.d.conditional = (nn.Parameter(x[:1]) for x in (nets.d.common, nets.d.conditional))
    nets.step(Images(torch.randn(2, 3, 32, 32), torch.full((2,), 1)))
    grads = read_vector([weight.grad for weight in (*nets.g.parameters(), *nets.d.parameters())])
    assert grads[nets.mark_style(1)].all()
    assert not grads[nets.mark_style(0) | nets.mark_style(2)].any()


@pytest.mark.parametrize("name", ["cells", "cells_long", "cells_traces"])
def test_the_tables_of_cells_are_those_of_the_stored_runs(tmp_path, name):
    cells_report.write_report(load(RESULTS / f"{name}.json"), tmp_path / f"{name}.json")
    assert (tmp_path / f"{name}.md").read_text() == (RESULTS / f"{name}.md").read_text()


def test_the_stored_tables_are_those_of_the_stored_runs(tmp_path):
    stored = RESULTS / "paper.json"
    write_report(load(stored), tmp_path / "paper.json")
    assert (tmp_path / "paper.md").read_text() == stored.with_suffix(".md").read_text()
