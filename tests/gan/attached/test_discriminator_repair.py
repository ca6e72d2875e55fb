"""A discriminator whose weights become NaN returns to recent ones, however the sites share it."""

import pytest
import torch
from own_gans import descend, mlp
from processes import run_ranks
from torch import nn

from dance.gan import attach

STEPS = 50
POISONED_STEP = 42  # two steps after a backup
METHODS = {"gossip": {}, "mean": {"topology": "hub"}, "swap": {"method": "md-gan"}}


def count_steps_in_a_bias(rank):
    """Each step raises the bias by 1, so it tells how much of the training has survived."""
    biases = {}
    for name, options in METHODS.items():
        generator, discriminator = mlp(4, 6), nn.Linear(6, 1)
        nn.init.zeros_(discriminator.bias)
        g_sgd = torch.optim.SGD(generator.parameters(), 0.0)
        d_sgd = torch.optim.SGD(discriminator.parameters(), 1.0)
        gan = attach(generator, discriminator, g_sgd, d_sgd, every=5, codec="none", pipeline=0, **options)
        for _, fake in gan.samples(range(STEPS), inputs=lambda _, gan=gan: gan.randn(8, 4)):
            factor = torch.nan if (rank, gan.step) == (1, POISONED_STEP) else 1.0
            descend(d_sgd, -factor * discriminator(torch.zeros(1, 6)).sum())
            descend(g_sgd, discriminator(fake).mean())
        gan.close()
        biases[name] = discriminator.bias.item()
    return biases


@pytest.mark.processes
def test_a_site_with_nan_loses_only_the_steps_since_its_last_backup():
    for biases in run_ranks(count_steps_in_a_bias, 2):
        assert all(STEPS - 2 <= bias <= STEPS for bias in biases.values()), biases
