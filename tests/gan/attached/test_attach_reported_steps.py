"""Training steps that users have reported as failing under DDP, and the remedies of "synchronous"."""

import itertools
import os
import warnings
from functools import partial

import pytest
import torch
from own_gans import Plain, d_loss, descend, mlp
from processes import run_once, run_ranks
from torch import nn
from torch.nn import functional as F  # noqa: N812

from dance.errors import PeerError
from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SITES, STEPS, ROWS = 2, 12, 4
RATE = 0.02


def sgds(*networks):
    return [torch.optim.SGD(network.parameters(), RATE) for network in networks]


def two_calls_before_backward():
    """accelerate#80 and pytorch#175024: BatchNorm on real and generated images, and in-place activations."""
    g = nn.Sequential(nn.Conv2d(1, 1, 1), nn.Tanh())
    d = nn.Sequential(nn.Conv2d(1, 4, 2), nn.BatchNorm2d(4), nn.LeakyReLU(inplace=True), nn.Conv2d(4, 1, 2))
    g_sgd, d_sgd = sgds(g, d)

    def step(real, noise):
        fake = g(noise)
        descend(d_sgd, d_loss(d(real), d(fake.detach())))
        descend(g_sgd, F.softplus(-d(fake)).mean())

    return (g, d, g_sgd, d_sgd), step


class Patches(nn.ModuleList):
    def forward(self, volume):
        return list(itertools.accumulate(self, lambda features, layer: layer(features), initial=volume))


def autoencoder_of_volumes():
    """MONAI's GenerativeModels#352: the generator steps first, and the discriminator returns its features."""
    g = nn.Sequential(nn.Conv3d(1, 2, 1), nn.GroupNorm(1, 2), nn.Conv3d(2, 1, 1))
    d = Patches([nn.Conv3d(1, 4, 1), nn.BatchNorm3d(4), nn.LeakyReLU(0.2), nn.Conv3d(4, 1, 1)])
    g_sgd, d_sgd = sgds(g, d)

    def step(real, _):
        volume = real[:, None]
        restored = g(volume)
        descend(g_sgd, F.mse_loss(restored, volume) + (d(restored.contiguous())[-1] - 1).square().mean())
        fake_scores = d(restored.contiguous().detach())[-1]
        descend(d_sgd, fake_scores.square().mean() + (d(volume)[-1] - 1).square().mean())

    return (g, d, g_sgd, d_sgd), step


def retained_graphs():
    """pytorch-lightning#20034: one detached call for both players, and a frozen perceptual network."""
    g, d, judge = mlp(16, 8, 16), mlp(16, 8, 1), mlp(16, 4).requires_grad_(False)
    g_sgd, d_sgd = sgds(g, d)

    def step(real, noise):
        real, fake = real.flatten(1), g(noise.flatten(1))
        d_sgd.zero_grad(set_to_none=True)
        d_loss(d(real), d(fake.detach())).backward(retain_graph=True)
        d_sgd.step()
        g_sgd.zero_grad(set_to_none=True)
        matching = F.mse_loss(d[:2](fake), d[:2](real)) + F.mse_loss(judge(fake), judge(real))
        (matching - d(fake).mean()).backward(retain_graph=True)
        g_sgd.step()

    return (g, d, g_sgd, d_sgd), step


def many_networks_with_buffers():
    """StyleTTS2#7: buffers in eval mode and repeated calls, and a second step on rescaled gradients."""
    style = nn.Sequential(nn.utils.spectral_norm(nn.Linear(16, 16)), nn.BatchNorm1d(16)).eval()
    decoder, d = mlp(16, 8, 16), nn.utils.spectral_norm(nn.Linear(16, 1))
    style_sgd, decoder_sgd, d_sgd = sgds(style, decoder, d)

    def step(real, noise):
        real, noise = real.flatten(1), noise.flatten(1)
        fake = decoder(style(real) + style(noise))
        descend(d_sgd, d_loss(d(real), d(fake.detach())))
        style_sgd.zero_grad()
        descend(decoder_sgd, F.mse_loss(fake, real) - d(fake).mean())
        style_sgd.step()
        style_sgd.zero_grad()
        F.softplus(-d(decoder(style(noise)))).mean().backward()
        norm = sum(param.grad.data.norm().item() ** 2 for param in style.parameters()) ** 0.5
        for param in style.parameters():
            param.grad *= 1 / (1 + norm)
        style_sgd.step()

    return ([style, decoder], d, [style_sgd, decoder_sgd], d_sgd), step


REPORTS = [two_calls_before_backward, autoencoder_of_volumes, retained_graphs, many_networks_with_buffers]
OPTIONS = {
    "exact": {"method": "synchronous", "codec": "none", "batch_norm": "exact"},
    "synchronous": {"method": "synchronous"},
    "model parallel": {"main_has_data": True},
    "local SGD": {"layout": "data-parallel"},
}


def read_weights(*networks):
    modules = nn.ModuleList(nn.ModuleList(each) if isinstance(each, list) else each for each in networks)
    return nn.utils.parameters_to_vector(modules.parameters()).detach()


def train(report, rank, options, steps=STEPS):
    """Returns the weights of the generator and the discriminator. Rank None trains on the joined batches."""
    torch.manual_seed(0)
    arguments, step = report()
    batches = torch.randn(STEPS, 2, SITES, ROWS, 1, 4, 4)[:steps]
    batches[:, 0, 1] += 1
    gan = Plain() if rank is None else attach(*arguments, share_data=True, **options)
    for real, noise in gan.batches(batches.flatten(2, 3) if rank is None else batches[:, :, rank]):
        step(real, noise)
    gan.close()
    has_generator = not rank or "main_has_data" not in options
    return read_weights(arguments[0]) if has_generator else None, read_weights(arguments[1])


def list_cases():
    cases = itertools.product(REPORTS, OPTIONS)
    return [case for case in cases if case != (many_networks_with_buffers, "model parallel")]


def train_all(rank, _world):
    warnings.filterwarnings("ignore", ".*(share a random seed|has BatchNorm)")
    return {(report, name): train(report, rank, OPTIONS[name]) for report, name in list_cases()}


@pytest.mark.parametrize(("report", "name"), list_cases())
def test_a_reported_step_trains_like_central_training(report, name):
    first, second = (each[report, name] for each in run_once(train_all, SITES))
    start, central = (torch.cat(train(report, None, {}, steps)) for steps in (0, STEPS))
    weights = torch.cat(first)
    if name != "model parallel":
        assert torch.equal(weights, torch.cat(second))
    if name == "exact":
        # Each of at most 36 updates rounds weights of about 1 by 1e-7.
        torch.testing.assert_close(weights, central, rtol=0, atol=1e-5)
    assert (weights - central).norm() < (start - central).norm() / 2


class Remedies:
    """Each method makes a mistake, or with ``is_fixed`` does what its message advises."""

    def __init__(self, rank, is_fixed):
        torch.manual_seed(rank)
        self.rank, self.is_fixed = rank, is_fixed
        self.g, self.d = mlp(4, 8, 3), mlp(3, 8, 1)
        self.encoder = nn.Linear(4, 4)
        self.g_sgd, self.d_sgd, self.third = sgds(self.g, self.d, self.encoder)
        self.gan = None

    def attach(self, *generators, optimizers=(), **options):
        networks = ([self.g, *generators], self.d, [self.g_sgd, *optimizers], self.d_sgd)
        self.gan = attach(*networks, method="synchronous", **options)
        return self.gan

    def step(self, encode=lambda noise: noise):
        fake = self.g(encode(torch.randn(8, 4)))
        descend(self.d_sgd, d_loss(self.d(torch.randn(8, 3)), self.d(fake.detach())))
        descend(self.g_sgd, -self.d(fake).mean())

    def run(self, gan, loader=range(3)):
        for _ in gan.batches(loader):
            self.step()

    def third_optimizer(self):
        gan = self.attach(self.encoder, optimizers=[self.third]) if self.is_fixed else self.attach()
        for _ in gan.batches(range(3)):
            self.third.zero_grad()
            self.step(self.encoder)
            self.third.step()
        return self.encoder

    def sync_batch_norm(self):
        self.d[1] = nn.BatchNorm1d(8) if self.is_fixed else nn.SyncBatchNorm(8)
        self.d_sgd.add_param_group({"params": self.d[1].parameters()})
        self.run(self.attach(batch_norm="exact" if self.is_fixed else "auto"))

    def late_parameters(self):
        add = partial(self.g_sgd.add_param_group, {"params": self.encoder.parameters()})
        if self.is_fixed:
            add()
        gan = self.attach(self.encoder)
        if not self.is_fixed:
            add()
        for _ in gan.batches(range(3)):
            self.step(self.encoder)
        return self.encoder

    def sparse_gradients(self):
        table = nn.Embedding(2, 4, sparse=not self.is_fixed)
        self.g_sgd.add_param_group({"params": table.parameters()})
        for _ in self.attach(table).batches(range(3)):
            self.step(lambda noise: noise + table(torch.tensor(self.rank)))
        return table

    def local_decision(self):
        gan = self.attach()
        for _ in gan.batches(range(3)):
            if (gan.step if self.is_fixed else gan.step + self.rank) % 2 == 0:
                descend(self.d_sgd, self.d(torch.randn(8, 3)).mean())
            self.step()

    def unequal_streams(self):
        batches = range(3 + self.rank)
        self.run(self.attach(), batches if self.is_fixed else iter(batches))

    def batches_in_advance(self):
        gan = self.attach()
        batches = gan.batches(range(3))
        for _ in batches if self.is_fixed else list(batches):
            self.step()

    def preview_with_gradients(self):
        self.g[1] = nn.BatchNorm1d(8, affine=False)
        gan = self.attach(batch_norm="exact")
        for _ in gan.batches(range(3)):
            self.step()
            with torch.set_grad_enabled(not self.is_fixed):
                if gan.is_main:
                    self.g(torch.randn(8, 4))


MESSAGES = {
    Remedies.third_optimizer: "Pass attach lists of networks and of their optimizers",
    Remedies.sync_batch_norm: 'pass method="synchronous" and batch_norm="exact"',
    Remedies.late_parameters: "add them earlier",
    Remedies.sparse_gradients: "sparse=False",
    Remedies.local_decision: "decide by the run's step",
    Remedies.unequal_streams: "pass a loader that can be read again",
    Remedies.batches_in_advance: "read no batches in advance",
    Remedies.preview_with_gradients: "torch.no_grad()",
}


def follow_remedies(rank, folder):
    os.chdir(folder)  # the refusal of a step outside of the loop saves the generator there
    results = {}
    for mistake, is_fixed in itertools.product(MESSAGES, (False, True)):
        script = Remedies(rank, is_fixed)
        weights = None
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                weights = read_weights(mistake(script) or script.g, script.d)
                script.gan.close()
                messages = []
            except (ValueError, RuntimeError) as error:
                messages = [str(error)]
                if script.gan is not None:
                    script.gan.close()
        results[mistake.__name__, is_fixed] = messages + [str(each.message) for each in caught], weights
    return results


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run_ranks(follow_remedies, SITES, tmp_path_factory.mktemp("remedies"))


@pytest.mark.parametrize("mistake", MESSAGES)
def test_the_remedy_of_a_message_helps(mistake, results):
    messages, _ = results[0][mistake.__name__, False]
    assert sum(MESSAGES[mistake] in message for message in messages) == 1, messages
    (first_messages, first), (second_messages, second) = (each[mistake.__name__, True] for each in results)
    assert first_messages == second_messages == []
    assert torch.equal(first, second)


def wrap_at_one_rank(rank, passes_inner):
    script = Remedies(rank, passes_inner)
    inner = script.d
    script.d = nn.DataParallel(inner) if rank else inner
    try:
        gan = attach(
            script.g, inner if passes_inner else script.d, script.g_sgd, script.d_sgd, method="synchronous"
        )
        script.run(gan)
    except (ValueError, PeerError) as error:
        return str(error)
    gan.close()
    return read_weights(script.g, inner)


def test_ranks_whose_wrappers_differ_are_told_to_pass_the_inner_network():
    assert "pass attach the networks inside of wrappers" in run_ranks(wrap_at_one_rank, SITES, False)[1]
    assert torch.equal(*run_ranks(wrap_at_one_rank, SITES, True))


def abandon_iterator(rank, _world):
    script = Remedies(rank, is_fixed=True)
    gan = script.attach()
    batches = gan.batches(range(1000))
    for _ in itertools.islice(batches, 3):
        script.step()
    gan.close()
    return gan.step


def test_batches_that_an_abandoned_iterator_has_left_are_no_steps():
    assert run_once(abandon_iterator, SITES) == [3, 3]
