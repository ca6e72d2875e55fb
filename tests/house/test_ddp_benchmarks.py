"""The races of the codecs under DDP: their tuning, their times, and that their stored runs are complete."""

import math

import pytest

from benchmarks.ddp import losses, time_to_loss
from benchmarks.ddp.tasks import TASKS
from benchmarks.ddp.training import METHODS, SEEDS
from benchmarks.findings import Findings, load


@pytest.mark.parametrize(("best_factor", "factors"), [(1, [0.5, 1, 2]), (4, [0.5, 1, 2, 4, 8])])
def test_rates_are_added_until_the_best_has_two_neighbours(best_factor, factors):
    found = Findings(command="", machine={})
    while runs := losses.list_missing_runs(found, ["int8"]):
        for task, method, rate, seed in runs:
            loss = abs(math.log(rate / TASKS[task].rate / best_factor))
            found.records.append({"task": task, "method": method, "rate": rate, "seed": seed, "loss": loss})
    for name, task in TASKS.items():
        for seed in SEEDS:
            assert [run["rate"] / task.rate for run in found.of(task=name, seed=seed)] == factors
        assert losses.find_best_rate(found, name, "int8") == best_factor * task.rate


@pytest.mark.parametrize(
    ("last_loss", "seconds"), [(1.0, 12.5), (2.5, 20.0), (2.6, math.inf), (math.nan, math.inf)]
)
def test_the_time_to_the_target_lies_between_two_losses(last_loss, seconds):
    run = {"target": 2.5, "losses": [9.0, 3.0, last_loss], "seconds": [5.0, 10.0, 20.0]}
    assert time_to_loss.find_crossing(run, "seconds") == seconds


def test_all_stored_methods_are_tuned():
    assert losses.list_missing_runs(load(losses.PATH), METHODS) == []
