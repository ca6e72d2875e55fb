"""A discriminator that compares samples is found by its behaviour, and refused if the sites' data differ."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from own_gans import d_loss, descend, mlp
from processes import run_once
from torch import nn

from dance.gan import attach

STEPS = 25  # the sites compare their moments every ten


def append_spread(rows, size=4):
    spread = (rows.view(-1, size, rows.shape[1]).var(1, correction=0) + 1e-8).sqrt().mean(1, keepdim=True)
    return torch.cat([rows, spread.repeat_interleave(size, 0)], 1)


class Spread(nn.Module):
    def __init__(self, size=4):
        super().__init__()
        self.size = size

    def forward(self, rows):
        return append_spread(rows, self.size)


class Critic(nn.Module):
    """Applies ``middle`` within its own ``forward``, and ``end`` to its scores."""

    def __init__(self, middle=torch.clone, width=8, end=torch.clone):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(2, 8), nn.Tanh())
        self.middle = middle
        self.head = nn.Sequential(nn.Linear(width, 8), nn.Tanh(), nn.Linear(8, 1))
        self.end = end

    def forward(self, rows):
        return self.end(self.head(self.middle(self.body(rows))))


class Stateful(nn.Module):
    """Changes all that a forward pass can change."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.utils.spectral_norm(nn.Linear(8, 8)),
            nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)),
            nn.BatchNorm1d(8),
            nn.BatchNorm1d(8, track_running_stats=False),
            nn.Dropout(),
        )
        self.calls = []

    def forward(self, rows):
        self.calls.append(len(rows))
        return self.layers(rows)


class TimeFirst(nn.Module):
    """Takes (time, batch, features)."""

    def __init__(self):
        super().__init__()
        self.layer = nn.GRU(1, 1)

    def forward(self, series):
        return self.layer(series)[0][-1]


def make_with_layer():
    return Critic(Spread(), 9)


COMPARING = {
    "layer": make_with_layer,
    "inline": lambda: Critic(append_spread, 9),
    "packing": lambda: Critic(lambda rows: rows.view(-1, 32), 32),
}
SEPARATE = {
    "plain": Critic,
    "groups of one": lambda: Critic(Spread(1), 9),
    "mean score": lambda: Critic(end=torch.mean),
    "stateful": lambda: Critic(Stateful()),
    "dropout": lambda: Critic(nn.Sequential(nn.Dropout(), nn.utils.spectral_norm(nn.Linear(8, 8)))),
    "time first": TimeFirst,
}


def train(rank, make_critic, without=(), wrap=lambda d: d, shift=3):
    """Returns the error, or else the weights."""
    torch.manual_seed(0)
    g, d = mlp(4, 8, 2), make_critic()
    g_adam, d_adam = (torch.optim.Adam(each.parameters()) for each in (g, d))
    gan = attach(g, d, g_adam, d_adam, method="synchronous", codec="none", without=without)
    torch.manual_seed(rank)
    network = wrap(d)

    def score(rows):
        return network(rows.reshape(16, 2, 1) if make_critic is TimeFirst else rows)

    try:
        for batch in gan.batches(torch.randn(STEPS, 16, 2) + shift * rank):
            fake = g(torch.randn(16, 4))
            descend(d_adam, d_loss(score(batch), score(fake.detach())))
            descend(g_adam, -score(fake).mean())
    except ValueError as error:
        return str(error)
    finally:
        gan.close()
    assert not any(layer._forward_hooks for layer in d.modules())
    return [tensor.tolist() for network in (g, d) for tensor in network.state_dict().values()]


def train_all(rank, _world):
    critics = COMPARING | SEPARATE
    results = {name: (train(rank, make), train(rank, make, "probe")) for name, make in critics.items()}
    results["alike data"] = [train(rank, make_with_layer, without, shift=0) for without in ((), "probe")]
    return results


@pytest.mark.processes
@pytest.mark.parametrize("name", COMPARING)
def test_all_sites_stop_and_say_what_would_happen_and_what_helps(name):
    for results in run_once(train_all, 2):
        message, unchecked = results[name]
        assert "collapse" in message
        assert "mbstd_group_size=1" in message
        assert isinstance(unchecked, list)


@pytest.mark.processes
@pytest.mark.parametrize("name", [*SEPARATE, "alike data"])
def test_separate_scores_and_alike_data_pass_and_the_check_changes_no_bit(name):
    for results in run_once(train_all, 2):
        checked, unchecked = results[name]
        assert isinstance(checked, list)
        assert checked == unchecked


def train_compiled(rank, _world):
    whole = partial(torch.compile, backend="aot_eager", fullgraph=True)
    return [train(rank, Critic, wrap=whole), train(rank, lambda: whole(Critic()))]


@pytest.mark.processes
@pytest.mark.slow
def test_a_compiled_discriminator_keeps_its_graph():
    assert all(isinstance(result, list) for result in run_once(train_compiled, 2)[0])


def share_a_buffer(rank, _world):
    g, d, shared = mlp(4, 8, 2), Critic(), nn.Module()
    probability = torch.zeros([])
    shared.register_buffer("probability", probability)
    g_adam, d_adam = (torch.optim.Adam(each.parameters()) for each in (g, d))
    gan = attach(g, [d, shared], g_adam, d_adam, method="synchronous")
    for batch in gan.batches(torch.randn(12, 4, 2)):
        descend(d_adam, d(batch).mean())
        probability.add_(rank)
    gan.close()
    return probability.item()


@pytest.mark.processes
def test_a_module_that_is_listed_with_the_discriminator_shares_its_buffers():
    assert run_once(share_a_buffer, 2) == pytest.approx([6.0, 6.0])
