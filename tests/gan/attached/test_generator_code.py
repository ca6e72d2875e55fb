"""Whatever the generator's code reads and writes, each pass runs once, and sees its own site's attributes."""

import itertools
from unittest import mock

import pytest
import torch
from own_gans import adams
from processes import run_ranks
from torch import nn

from dance.gan import attach
from dance.gan.attached.ac_gan import memory

pytestmark = pytest.mark.processes
PASSES = itertools.count(1)


def start(g):
    d = nn.Linear(1, 1)
    return attach(g, d, *adams(g, d), method="ac-gan", pipeline=1, codec="none")


class Counting(nn.Linear):
    def forward(self, noise):
        return super().forward(noise) * next(PASSES)


def accumulate_over_epochs(rank, free_nbytes):
    mock.patch.object(memory, "_read_free_nbytes", return_value=free_nbytes).start()
    g = Counting(1, 1)
    gan = start(g)
    for _ in range(2):
        for _, fake in gan.samples(range(4) if rank else None, lambda _: torch.ones(1, 1)):
            fake.sum().backward()
    gan.close()
    return rank or (g.bias.grad.item(), next(PASSES))


@pytest.mark.parametrize("free_nbytes", [0, 1 << 50])
def test_an_accumulated_pass_that_counts_in_a_global_runs_once(free_nbytes):
    assert run_ranks(accumulate_over_epochs, 2, free_nbytes)[0] == (sum(range(1, 9)), 9)


class Named(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(1)
        self._name = ""

    def forward(self, noise):
        return super().forward(noise) + len(getattr(self, "_NAME".lower()))


def draw_by_name(rank):
    g = Named()
    gan = start(g)
    g._name = "x" * (rank + 1)
    means = [fake.mean().item() for _, fake in gan.samples(range(4), lambda _: torch.ones(2, 1))]
    gan.close()
    return means


def test_each_site_gets_the_samples_of_its_own_private_attribute():
    assert run_ranks(draw_by_name, 2) == [pytest.approx([length] * 4, abs=1e-3) for length in (1, 2)]
