"""Sites that step the generator in different batches give it one update for each period, from all of them."""

from __future__ import annotations

import itertools

import pytest
import torch
from processes import run_once
from torch import nn

from dance.gan import attach

pytestmark = pytest.mark.processes
NUM_BATCHES = 30
PERIOD = 5
LOOPS = ["lag 0", "lag 2", "batches", "batches with clipping"]


class Point(nn.Module):
    def __init__(self):
        super().__init__()
        self.position = nn.Parameter(torch.zeros(3))

    def forward(self, noise):
        return self.position.expand_as(noise)


def train(rank, loop, main_has_data, shifts):
    """Each update that has a site's feedback moves that site's coordinate by its share."""
    generator, discriminator = Point(), nn.Linear(3, 1)
    g_optimizer, d_optimizer = (torch.optim.SGD(net.parameters(), 1.0) for net in (generator, discriminator))
    updates = []
    g_optimizer.register_step_post_hook(lambda *_: updates.append(generator.position.tolist()))
    lag = 2 if loop == "lag 2" else 0
    gan = attach(generator, discriminator, g_optimizer, d_optimizer, codec="none", pipeline=lag)
    torch.manual_seed(rank)
    loader = range(NUM_BATCHES) if main_has_data or rank > 0 else None
    if loop.startswith("lag"):
        fakes = (fake for _, fake in gan.samples(loader, inputs=lambda _: torch.randn(1, 3)))
    else:
        fakes = (generator(torch.randn(1, 3)) for _ in gan.batches(loader))
    for count, fake in enumerate(fakes):
        if count % PERIOD == shifts[rank]:
            g_optimizer.zero_grad()
            fake[0, rank].neg().backward()
            if "clipping" in loop:
                nn.utils.clip_grad_norm_(generator.parameters(), 10.0)
            g_optimizer.step()
    gan.close()
    return updates


def train_all(rank, _world):
    cases = itertools.product(LOOPS, (False, True), [(1, 1, 1), (0, 0, 3), (0, 2, 4)])
    return {case: train(rank, *case) for case in cases}


@pytest.mark.parametrize("shifts", [(1, 1, 1), (0, 0, 3), (0, 2, 4)])
@pytest.mark.parametrize("main_has_data", [False, True])
@pytest.mark.parametrize("loop", LOOPS)
def test_each_period_has_one_update_with_the_feedback_of_all_sites(loop, main_has_data, shifts):
    positions = torch.tensor(run_once(train_all, 3)[0][loop, main_has_data, shifts])
    assert len(positions) == NUM_BATCHES // PERIOD
    shares = torch.tensor([1 / 3, 1 / 3, 1 / 3] if main_has_data else [0.0, 0.5, 0.5])
    torch.testing.assert_close(positions.diff(dim=0), shares.expand(len(positions) - 1, 3))
