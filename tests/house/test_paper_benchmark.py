"""The rivals of `benchmarks.paper` do what their definitions say, and its tables follow from its runs."""

from __future__ import annotations

from dataclasses import fields, replace

import pytest
import torch
from own_gans import adams
from processes import run_ranks
from torch import nn
from torch.nn.functional import interpolate

from benchmarks.findings import RESULTS, load
from benchmarks.paper.cells import report as cells_report
from benchmarks.paper.distances import compute_frechet_distance
from benchmarks.paper.entries import TRIAL_SEED, Entry
from benchmarks.paper.images import Images
from benchmarks.paper.nodes import Average
from benchmarks.paper.races import CLASSES
from benchmarks.paper.records import Record, compute_time_share
from benchmarks.paper.report import write_report
from benchmarks.paper.rivals import Alone, OwnWeights
from benchmarks.paper.styled import StyledGan
from dance.gan import attach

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


def train_own_weights(rank, extra_steps):
    """Each of two sites adds 1 to its own weight in every step. Returns their steps, and both weights."""
    networks = nn.Linear(2, 1, bias=False), nn.Linear(1, 1)
    weights = networks[0].weight.data.zero_()[0]
    gan = attach(
        *networks, *adams(*networks), method="fl-gan", codec="none", every=2, extra_steps=extra_steps
    )
    own = OwnWeights([weights[rank : rank + 1]], 2)
    seen = []
    for _ in gan.batches(range(6)):
        with own.train(is_late=gan.is_late):
            seen.append(weights[rank].item())
            weights[rank] += 1
    gan.close()
    return seen, weights.tolist()


@pytest.mark.processes
@pytest.mark.parametrize("extra_steps", [0, 1])
def test_the_mean_of_fl_gan_does_not_dilute_a_style(extra_steps):
    steps = 6 + 3 * extra_steps
    assert run_ranks(train_own_weights, 2, extra_steps) == [([*range(steps)], [steps] * 2)] * 2


def test_a_style_is_what_only_its_site_trains():
    nets = StyledGan(32, 3, 0.0, lambda images: [interpolate(images, 16)])
    nets.d.heads = nets.d.heads[:1]
    nets.d.common, nets.d.conditional = (nn.Parameter(x[:1]) for x in (nets.d.common, nets.d.conditional))
    nets.step(Images(torch.randn(2, 3, 32, 32), torch.full((2,), 1)))
    for weight in (*nets.g.parameters(), *nets.d.parameters()):
        weight.data = weight.grad
    assert all(gradient.all() for gradient in nets.list_style(1))
    assert not any(gradient.any() for gradient in nets.list_style(0) + nets.list_style(2))


@pytest.mark.parametrize("name", ["cells", "cells_long", "cells_traces"])
def test_the_tables_of_cells_are_those_of_the_stored_runs(tmp_path, name):
    cells_report.write_report(load(RESULTS / f"{name}.json"), tmp_path / f"{name}.json")
    assert (tmp_path / f"{name}.md").read_text() == (RESULTS / f"{name}.md").read_text()


def test_the_stored_tables_are_those_of_the_stored_runs(tmp_path):
    stored = RESULTS / "paper.json"
    write_report(load(stored), tmp_path / "paper.json")
    assert (tmp_path / "paper.md").read_text() == stored.with_suffix(".md").read_text()
