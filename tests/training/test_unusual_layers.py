"""Layers that real models have, crossed with the methods that hook into a model."""

import warnings

import pytest
import torch
from own_gans import descend
from processes import run_once, run_ranks
from torch import nn
from torch.nn import functional as F  # noqa: N812

import dance.ddp
from dance.gan import attach

pytestmark = pytest.mark.processes
SITES, STEPS, WIDTH = 3, 7, 6


class Functional(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("running_mean", torch.zeros(WIDTH))
        self.register_buffer("running_var", torch.ones(WIDTH))

    def forward(self, rows):
        return F.batch_norm(rows, self.running_mean, self.running_var, training=self.training)


class Quantized(nn.Module):
    def __init__(self):
        super().__init__()
        self.codes = nn.Parameter(torch.ones(WIDTH, dtype=torch.uint8), requires_grad=False)

    def forward(self, rows):
        return rows * self.codes


class Cache(nn.Module):
    """Returns its input, as long as nothing spoils the tables that follow the longest batch."""

    def __init__(self):
        super().__init__()
        self.register_buffer("positions", torch.arange(4.0), persistent=False)
        self.register_buffer("mask", None, persistent=False)

    def forward(self, rows):
        if len(rows) > len(self.positions):
            self.positions = torch.arange(float(len(rows)))
            self.mask = torch.ones(len(rows))
            self.register_buffer("late", torch.ones(len(rows)), persistent=False)
        return rows + (self.positions[: len(rows)] - torch.arange(len(rows)))[:, None]


needs_torchscript = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="torch 2.16 has removed it")


def script(module):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return torch.jit.script(module)


# Each has a twin of plain torch, which is the oracle.
LAYERS = {
    "functional BatchNorm": (Functional, lambda: nn.BatchNorm1d(WIDTH, affine=False)),
    "TorchScript": (lambda: script(nn.Linear(WIDTH, WIDTH)), lambda: nn.Linear(WIDTH, WIDTH)),
    "integer weights": (Quantized, nn.Identity),
    "cache": (Cache, nn.Identity),
}
if not hasattr(torch.jit, "script"):
    del LAYERS["TorchScript"]
METHODS = {
    "ddp": None,
    "synchronous": {"method": "synchronous"},
    "exact": {"method": "synchronous", "batch_norm": "exact"},
    "model parallel": {"main_has_data": True, "batch_norm": "all-sites", "every": 2},
    "data parallel": {"layout": "data-parallel", "every": 2},
}
# The data parallel layout refuses buffers that grow, and DDP cannot broadcast them.
PAIRS = [
    (layer, method)
    for layer in LAYERS
    for method in METHODS
    if layer != "cache" or method in ("synchronous", "exact")
]


def make_network(make_layer):
    layers = [nn.Linear(4, WIDTH), make_layer(), nn.Tanh(), nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, 5)]
    network = nn.Sequential(*layers, nn.Tanh(), nn.Linear(5, 4))
    return network, torch.optim.SGD(network.parameters(), 0.05)


def train(rank, make_layer, options):
    """Returns the change of the discriminator's first weights."""
    torch.manual_seed(0)
    g, g_sgd = make_network(make_layer)
    d, d_sgd = make_network(make_layer)
    start = d[0].weight.detach().clone()
    torch.manual_seed(rank)
    batches = [torch.randn(4 + rank * step, 4) + rank for step in range(STEPS)]
    if options is None:
        ddp = nn.parallel.DistributedDataParallel(d)
        dance.ddp.attach(ddp, codec="lowrank:bits=32", optimizer=d_sgd, batch_norm="all-ranks")
        for real in batches:
            descend(d_sgd, F.softplus(ddp(real) * real).mean())
    else:
        gan = attach(g, d, g_sgd, d_sgd, codec="none", **options)
        for real in gan.batches(batches):
            fake = g(torch.randn_like(real))
            descend(d_sgd, (F.softplus(-d(real)) + F.softplus(d(fake.detach()))).mean())
            descend(g_sgd, F.softplus(-d(fake)).mean())
        gan.close()
    return d[0].weight.detach() - start


def train_all_pairs(rank, _world):
    return {
        (layer, method): [train(rank, make_layer, METHODS[method]) for make_layer in LAYERS[layer]]
        for layer, method in PAIRS
    }


@pytest.mark.parametrize(("layer", "method"), PAIRS)
@pytest.mark.slow
def test_a_layer_trains_like_its_plain_twin(layer, method):
    for results in run_once(train_all_pairs, SITES):
        found, expected = results[layer, method]
        assert expected.abs().max() > 1e-3
        torch.testing.assert_close(
            found, expected, rtol=0, atol=1e-5
        )  # a hundred roundings of weights below 1


def follow_remedies(rank):
    torch.manual_seed(rank)
    g, d = script(nn.Linear(4, 4)), script(make_network(nn.Identity)[0])
    optimizers = [torch.optim.SGD(network.parameters(), 0.05) for network in (g, d)]
    with pytest.raises(ValueError, match=r'BatchNorm within TorchScript.*batch_norm="local"'):
        attach(g, d, *optimizers, method="synchronous")
    attach(g, d, *optimizers, method="synchronous", batch_norm="local").close()
    with pytest.raises(ValueError, match=r"TorchScript.*wrap it in nn\.Sequential"):
        attach(g, d, *optimizers)
    start = g.weight.detach().clone()
    wrapped = nn.Sequential(g)
    gan = attach(wrapped, d, *optimizers, batch_norm="local")
    for _ in gan.batches(range(2) if rank else None):
        descend(optimizers[0], d(wrapped(torch.randn(8, 4))).square().mean())
    gan.close()
    assert rank or not torch.equal(g.weight, start)


@needs_torchscript
def test_the_remedies_for_scripted_networks_help():
    run_ranks(follow_remedies, 2)


def train_traced_generator(rank):
    warnings.simplefilter("ignore", DeprecationWarning)
    weights = []
    for is_traced in (False, True):
        torch.manual_seed(rank)
        layer, d = nn.Linear(4, 4), nn.Linear(4, 1)
        g = torch.jit.trace(layer, torch.ones(8, 4)) if is_traced else layer
        g_sgd, d_sgd = (torch.optim.SGD(network.parameters(), 0.05) for network in (g, d))
        gan = attach(g, d, g_sgd, d_sgd, codec="none")
        for _ in gan.batches(range(2) if rank else None):
            descend(g_sgd, d(g(torch.randn(8, 4))).square().mean())
        gan.close()
        weights.append(layer.weight.detach().clone() if rank == 0 else None)
    return weights


@needs_torchscript
def test_a_traced_generator_trains_at_rank_0_like_a_plain_one():
    (plain_weights, traced_weights), _ = run_ranks(train_traced_generator, 2)
    torch.testing.assert_close(traced_weights, plain_weights)
