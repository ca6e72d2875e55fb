"""The race at a fixed global batch gives all methods the same steps, and turns losses into speeds."""

from types import SimpleNamespace

import pytest
import torch
from processes import run_ranks
from torch.nn.parallel import DistributedDataParallel

from benchmarks.findings import Findings
from benchmarks.lowrank.fixed_batch_table import GLOBAL_BATCH, find_speed
from benchmarks.lowrank.training import accumulate, draw_steps


def make_run(method, *, seconds, steps, loss, seed=1):
    run = {"method": method, "link": 0.0, "global_batch": GLOBAL_BATCH, "seed": seed, "seconds": seconds}
    return run | {"steps": steps, "times_s": [seconds], "losses": [loss]}


@pytest.mark.parametrize(("loss", "speed"), [(2.5, "1.00"), (1.9, "> 2.00"), (3.1, "< 0.50")])
def test_speed_is_read_off_the_lone_runs_of_the_same_seed(loss, speed):
    """Each doubling of the lone rank's time lowers its loss by 0.5, so it reaches 2.5 after 20 s."""
    lone_runs = [
        make_run("one rank", seconds=10, steps=50, loss=3.0),
        make_run("one rank", seconds=40, steps=200, loss=2.0),
        make_run("one rank", seconds=40, steps=200, loss=1.0, seed=2),
    ]
    results = Findings(command="", machine={}, records=lone_runs)
    assert str(find_speed(results, [make_run("DDP", seconds=20, steps=7, loss=loss)])) == speed


class MeanSquare(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}


def compute_gradient(rank, micro_batch):
    torch.manual_seed(0)
    task = SimpleNamespace(training=torch.randn(100, 3), batch=micro_batch)
    model = MeanSquare(3, 2)
    accumulate(DistributedDataParallel(model), next(draw_steps(task, global_batch=8, seed=1)))
    return model.weight.grad


@pytest.mark.processes
@pytest.mark.slow
def test_two_ranks_accumulate_the_gradient_of_one_whole_batch():
    torch.testing.assert_close(run_ranks(compute_gradient, 2, 2)[0], run_ranks(compute_gradient, 1, 8)[0])
