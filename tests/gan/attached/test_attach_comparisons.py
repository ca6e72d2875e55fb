"""A discriminator that compares samples is found by its behaviour, and refused if the sites' data differ."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from own_gans import d_loss, descend, mlp
from processes import run_once, run_ranks
from torch import nn

from dance.gan import attach
from dance.gan.attached.diagnostics.comparison_probe import RecordedCall, find_comparison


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


def make_with_layer():
    return Critic(Spread(), 9)


COMPARING = {
    "layer": make_with_layer,
    "inline": lambda: Critic(append_spread, 9),
    "packing": lambda: Critic(lambda rows: rows.view(-1, 32), 32),
    "mean score": lambda: Critic(Spread(), 9, torch.mean),
}
SEPARATE = {
    "plain": Critic,
    "groups of one": lambda: Critic(Spread(1), 9),
    "mean score": lambda: Critic(end=torch.mean),
    "stateful": lambda: Critic(Stateful()),
}


def probe(network, rows, batch=None):
    return find_comparison(network, RecordedCall((rows,), {}), batch)


@pytest.mark.parametrize("name", COMPARING)
def test_the_probe_finds_a_comparison(name):
    torch.manual_seed(0)
    place = probe(COMPARING[name](), torch.randn(16, 2))
    assert ("middle (Spread)" if name in ("layer", "mean score") else "head.0") in place


@pytest.mark.parametrize("name", SEPARATE)
def test_the_probe_finds_none_between_separate_scores(name):
    torch.manual_seed(0)
    assert probe(SEPARATE[name](), torch.randn(16, 2)) is None


def test_the_probe_finds_packing_by_the_script_and_takes_time_for_no_sample():
    torch.manual_seed(0)
    batch = torch.randn(16, 2)
    assert probe(mlp(8, 8, 1), batch.view(4, 8), batch) is not None
    assert probe(nn.GRU(2, 4), torch.randn(5, 3, 2)) is None


def test_the_probe_changes_nothing():
    network = Critic(Stateful())
    rows = torch.randn(16, 2)
    network(rows)
    hooked = []
    network.body.register_forward_hook(lambda *_: hooked.append("after"))
    network.body.register_forward_pre_hook(lambda *_: hooked.append("before"))
    state = deepcopy(network.state_dict())
    random_state = torch.get_rng_state()
    probe(network, rows)
    torch.testing.assert_close(network.state_dict(), state, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert network.middle.calls == [16]
    assert hooked == []
    assert all(layer.training for layer in network.modules())


def test_the_probe_reaches_no_variable_and_no_open_file_of_the_script(tmp_path):
    features = []
    with (tmp_path / "log").open("w") as log:

        def tap(rows):
            features.append(rows)
            print("called", file=log, flush=True)
            return append_spread(rows)

        assert probe(Critic(tap, 9), torch.randn(16, 2)) is not None
    assert features == []
    assert (tmp_path / "log").read_text() == ""


def test_the_probe_reports_the_error_of_a_copy():
    with pytest.raises(ChildProcessError, match="shapes cannot be multiplied"):
        probe(Critic(), torch.randn(16, 3))


CALLS = {
    "call": lambda d: d,
    "forward": lambda d: d.forward,
    "compiled": lambda d: torch.compile(d, backend="eager", fullgraph=True),
}


def train(rank, make_critic, distance=3.0, how="call", without=(), exports=False):
    """Returns the errors."""
    torch.manual_seed(0)
    g, d = mlp(4, 8, 2), make_critic()
    g_adam, d_adam = (torch.optim.Adam(each.parameters()) for each in (g, d))
    gan = attach(g, d, g_adam, d_adam, method="synchronous", codec="none", without=without)
    torch.manual_seed(rank)
    score = CALLS[how](d)
    errors = []
    try:
        for batch in gan.batches(torch.randn(22, 16, 2) + distance * rank):
            fake = g(torch.randn(16, 4))
            descend(d_adam, d_loss(score(batch), score(fake.detach())))
            descend(g_adam, -score(fake).mean())
            assert not any(layer._forward_pre_hooks or layer._forward_hooks for layer in d.modules())
            if exports and gan.step == 5:
                torch.export.export(nn.Sequential(nn.Linear(2, 2)), (batch,), strict=True)
    except ValueError as error:
        errors.append(str(error))
    gan.close()
    return errors


def train_all(rank, _world):
    results = {name: train(rank, make) for name, make in COMPARING.items()}
    results["forward"] = train(rank, COMPARING["inline"], how="forward")
    results["equal data"] = train(rank, COMPARING["layer"], distance=0.0)
    results["groups of one"] = train(rank, SEPARATE["groups of one"])
    results["turned off"] = train(rank, COMPARING["layer"], without="probe")
    return results


@pytest.mark.processes
@pytest.mark.parametrize("name", [*COMPARING, "forward"])
def test_all_sites_stop_and_say_what_would_happen_and_what_helps(name):
    for results in run_once(train_all, 2):
        [message] = results[name]
        assert "collapse" in message
        assert "mbstd_group_size=1" in message


@pytest.mark.processes
@pytest.mark.parametrize("name", ["equal data", "groups of one", "turned off"])
def test_nothing_is_said_without_a_collapse_or_a_probe(name):
    assert [results[name] for results in run_once(train_all, 2)] == [[], []]


@pytest.mark.processes
@pytest.mark.slow
def test_a_compiled_discriminator_is_found_and_keeps_its_graph():
    first, _ = run_ranks(train, 2, make_with_layer, 3.0, "compiled")
    assert len(first) == 1


@pytest.mark.processes
@pytest.mark.slow
def test_another_module_can_be_exported_while_the_sites_are_compared():
    run_ranks(train, 2, make_with_layer, 0.0, "call", (), True)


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
