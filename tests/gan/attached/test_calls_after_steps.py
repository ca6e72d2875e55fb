"""A step that calls the generator in eval mode sees the weights after its own updates."""

from __future__ import annotations

import pytest
import torch
from own_gans import d_loss, descend, mlp
from processes import run_once

from dance.gan import attach


def train(batches_of, *, g_first):
    """Returns the generator's weights. All sites draw the same values, so their mean is the plain script."""
    torch.manual_seed(0)
    g, d = mlp(4, 8, 2), mlp(2, 8, 1)
    g_adam, d_adam = (torch.optim.Adam(each.parameters(), 1e-2) for each in (g, d))
    loader = torch.randn(6, 3, 5, 4)
    gan, batches = batches_of(g, d, g_adam, d_adam, loader)

    def train_generator(noise):
        descend(g_adam, -d(g(noise)).mean())

    for real, d_noise, g_noise in batches:
        if g_first:
            train_generator(g_noise)
        with torch.no_grad():
            fake = g.eval()(d_noise)
        g.train()
        descend(d_adam, d_loss(d(real[:, :2]), d(fake)))
        if not g_first:
            train_generator(g_noise)
    if gan is not None:
        gan.close()
    return None if gan is not None and not gan.is_main else [each.tolist() for each in g.parameters()]


def train_all(rank, _world):
    results = {}
    for main_has_data in (False, True):

        def batches_of(g, d, g_adam, d_adam, loader, has_data=main_has_data or rank > 0):
            gan = attach(g, d, g_adam, d_adam, codec="none")
            return gan, gan.batches(loader if has_data else None)

        for g_first in (False, True):
            results[main_has_data, g_first] = train(batches_of, g_first=g_first)
    return results


@pytest.mark.processes
@pytest.mark.parametrize("g_first", [False, True])
@pytest.mark.parametrize("main_has_data", [False, True])
def test_samples_in_eval_mode_come_from_the_latest_weights(main_has_data, g_first):
    expected = train(lambda *arguments: (None, arguments[-1]), g_first=g_first)
    found = run_once(train_all, 3)[0][main_has_data, g_first]
    for weights, expected_weights in zip(found, expected, strict=True):
        torch.testing.assert_close(torch.tensor(weights), torch.tensor(expected_weights))
