"""GAN scripts as people write them, small: each takes a function that attaches, and returns its networks."""

from __future__ import annotations

import random
from copy import deepcopy
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.nn.utils.parametrizations import spectral_norm
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

BATCH, EPOCHS = 8, 2


class Plain:
    """In place of `attach`, for the script as it was."""

    is_main, rank, epoch = True, 0, 0
    main_passes_loader = True

    def __init__(self, *_, **__):
        pass

    def batches(self, loader):
        return loader

    def close(self):
        pass


def loader_of(*shape, device="cpu"):
    data = TensorDataset(
        torch.randn(3 * BATCH, *shape).tanh().to(device), torch.randint(4, (3 * BATCH,)).to(device)
    )
    return DataLoader(data, BATCH, shuffle=True)


def adams(*networks):
    return [torch.optim.Adam(each.parameters(), 1e-2, (0.5, 0.999)) for each in networks]


def mlp(*widths, norm=nn.Identity):
    hidden = [(nn.Linear(a, b), norm(b), nn.LeakyReLU(0.2)) for a, b in pairwise(widths[:-1])]
    return nn.Sequential(*(each for layers in hidden for each in layers), nn.Linear(*widths[-2:]))


def choose_loader(gan, loader):
    """Rank 0 is a server, unless a test has set ``main_passes_loader``."""
    return None if gan.is_main and not getattr(gan, "main_passes_loader", False) else loader


def epochs(gan, loader, step, after=lambda: None):
    loader = choose_loader(gan, loader)
    for _ in range(gan.epoch, EPOCHS):
        for number, (real, labels) in enumerate(gan.batches(loader)):
            step(number, real, labels)
        after()
    gan.close()


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def d_loss(real, fake):
    return F.softplus(-real).mean() + F.softplus(fake).mean()


def dcgan(attach):
    """BatchNorm, a sigmoid, two backward passes of the discriminator, and previews in training mode."""
    g = nn.Sequential(
        *(nn.ConvTranspose2d(6, 8, 4, bias=False), nn.BatchNorm2d(8), nn.ReLU(True)),
        *(nn.ConvTranspose2d(8, 3, 4, 2, 1), nn.Tanh()),
    ).to(memory_format=torch.channels_last)
    d = nn.Sequential(
        nn.Conv2d(3, 8, 4, 2, 1), nn.BatchNorm2d(8), nn.LeakyReLU(0.2), nn.Conv2d(8, 1, 4), nn.Sigmoid()
    )
    g_adam, d_adam = adams(g, d)
    fixed, loader = torch.randn(5, 6, 1, 1), loader_of(3, 8, 8)
    gan = attach(g, d, g_adam, d_adam)

    def step(number, real, _):
        d.zero_grad()
        F.binary_cross_entropy(score := d(real), torch.ones_like(score)).backward()
        fake = g(torch.randn(BATCH, 6, 1, 1))
        F.binary_cross_entropy(d(fake.detach()), torch.zeros_like(score)).backward()
        d_adam.step()
        g.zero_grad()
        F.binary_cross_entropy(d(fake), torch.ones_like(score)).backward()
        g_adam.step()
        if number == 1:
            with torch.no_grad():
                g(fixed)

    epochs(gan, loader, step)
    return g, d


def penalty_on_a_table(attach):
    """Critic steps whose samples are not detached, a gradient penalty, and noise inside the generator."""

    class Generator(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers, self.temperature = mlp(4, 8, 6, norm=nn.BatchNorm1d), 1.0

        def forward(self, noise):
            rows = F.dropout(self.layers(noise), 0.2, self.training) * random.uniform(0.9, 1.1)
            return torch.cat([rows[:, :3].tanh(), F.gumbel_softmax(rows[:, 3:], self.temperature)], 1)

    g, d = Generator(), mlp(6, 8, 1, norm=lambda _: nn.Dropout(0.3))
    g_adam, d_adam = adams(g, d)
    loader = loader_of(6)
    gan = attach(g, d, g_adam, d_adam)

    def step(number, real, _):
        g.temperature = 1 / (1 + number)
        for _ in range(2):
            fake = g(torch.randn(BATCH, 4))
            between = torch.lerp(real, fake, torch.rand(BATCH, 1))
            (slope,) = torch.autograd.grad(d(between).sum(), between, create_graph=True)
            descend(d_adam, d(fake).mean() - d(real).mean() + (slope.norm(dim=1) - 1).square().mean())
        descend(g_adam, -d(g(torch.randn(BATCH, 4))).mean())

    epochs(gan, loader, step)
    return g, d


class Pair(NamedTuple):
    volume: torch.Tensor
    note: str


@dataclass
class Output:
    pair: Pair
    scales: dict[int, torch.Tensor]
    chosen: torch.Tensor


def nested_volumes(attach):
    """Labels, masks and keywords in; records out; spectral norm, a frozen layer and a reconstruction loss."""

    class Generator(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding, self.frozen = nn.Embedding(4, 2), nn.Conv3d(1, 2, 1).requires_grad_(False)
            self.last = spectral_norm(nn.Conv3d(2, 1, 3, padding=1))

        def forward(self, given, *, labels, gain=1.0):
            hidden = (
                self.frozen(given["volume"] * given["mask"]) + self.embedding(labels)[..., None, None, None]
            )
            volume = self.last(hidden) * gain
            return Output(Pair(volume, "full"), {2: F.avg_pool3d(volume, 2)}, labels + 1)

    g, d = Generator(), nn.Sequential(spectral_norm(nn.Conv3d(1, 2, 4)), nn.Flatten())
    g_adam, d_adam = adams(g, d)
    loader = loader_of(1, 4, 4, 4)
    gan = attach(g, d, g_adam, d_adam)

    def step(_, real, labels):
        out = g({"volume": real, "mask": real > 0}, labels=labels, gain=0.5)
        assert out.pair.note == "full"
        assert torch.equal(out.chosen, labels + 1)
        descend(d_adam, d_loss(d(real), d(out.pair.volume.detach())))
        descend(
            g_adam, F.l1_loss(out.pair.volume, real) + out.scales[2].abs().mean() - d(out.pair.volume).mean()
        )

    epochs(gan, loader, step)
    return g, d


def scheduled_signals(attach):
    """Schedulers from before and after attach, accumulation, clipping, freezing, and a moving average."""
    g = nn.Sequential(nn.ConvTranspose1d(3, 4, 4), nn.ReLU(), nn.ConvTranspose1d(4, 2, 4, 4))
    d, average = (
        nn.Sequential(nn.Flatten(), mlp(32, 8, 1)),
        AveragedModel(g, multi_avg_fn=get_ema_multi_avg_fn(0.5)),
    )
    g_adam, d_adam = adams(g, d)
    g_adam.register_step_post_hook(lambda *_: average.update_parameters(g))
    each_step = torch.optim.lr_scheduler.OneCycleLR(g_adam, 1e-2, total_steps=20)
    loader = loader_of(2, 16)
    gan = attach(g, d, g_adam, d_adam)
    each_epoch = torch.optim.lr_scheduler.ExponentialLR(d_adam, 0.5)

    def step(number, real, _):
        g.requires_grad_(False).eval()
        descend(d_adam, d_loss(d(real), d(g(torch.randn(BATCH, 3, 1)))))
        g.requires_grad_(True).train()
        g[0].bias.requires_grad = number != 1
        for _ in range(3):
            F.softplus(-d(g(torch.randn(BATCH, 3, 1)))).mean().backward()
        assert clip_grad_norm_(g.parameters(), 0.01) > 0.01
        clip_grad_value_(g.parameters(), 0.002)
        g_adam.step()
        each_step.step()
        if number:  # the first gradients stay, and add to the next ones
            g_adam.zero_grad()

    epochs(gan, loader, step, each_epoch.step)
    return g, d, average.module


def mixed_precision(attach, dtype=torch.float16):
    """Autocast with a GradScaler whose first scales overflow, and clipping after `unscale_`."""
    g, d = mlp(4, 8, 6), mlp(6, 8, 1)
    g_adam, d_adam = adams(g, d)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**24, backoff_factor=2.0**-4)
    loader, start = loader_of(6), deepcopy(g.state_dict())
    gan = attach(g, d, g_adam, d_adam)

    def step(_, real, __):
        with torch.autocast("cpu", dtype):
            fake = g(torch.randn(BATCH, 4))
            assert fake.dtype == dtype
            loss = d_loss(d(real), d(fake.detach()))
        d_adam.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(d_adam)
        with torch.autocast("cpu", dtype):
            loss = F.softplus(-d(fake)).mean()
        g_adam.zero_grad()
        scaler.scale(loss).backward()
        scaler.unscale_(g_adam)
        clip_grad_norm_(g.parameters(), 0.01)
        scaler.step(g_adam)
        scaler.update()

    epochs(gan, loader, step)
    assert not gan.is_main or not torch.equal(g[0].weight, start["0.weight"])
    return g, d


def bfloat16_autocast(attach):
    return mixed_precision(attach, torch.bfloat16)


def two_discriminators(attach, dtype=torch.float64):
    """Two backward passes through one call, a loop that ends by `break`, and an endless loader."""
    g, d = mlp(4, 8, 6).to(dtype), nn.ModuleList([mlp(6, 8, 1), mlp(6, 1)]).to(dtype)
    g_adam, *d_adams = adams(g, *d)
    gan = attach(g, [*d], g_adam, d_adams)
    endless = (torch.randn(BATCH, 6, dtype=dtype) for _ in iter(int, 1))
    for number, real in enumerate(gan.batches(choose_loader(gan, endless))):
        fake = g(torch.randn(BATCH, 4, dtype=dtype))
        for each, adam in zip(d, d_adams, strict=True):
            descend(adam, d_loss(each(real), each(fake.detach())))
        g.zero_grad()
        for each in d:
            F.softplus(-each(fake)).mean().backward(retain_graph=True)
        g_adam.step()
        if number == 4:
            break
    gan.close()
    return g, d


def bfloat16_weights(attach):
    return two_discriminators(attach, torch.bfloat16)


def relativistic(attach):
    """Steps that fail under DDP: BatchNorm called twice before one backward pass, and unused layers.

    The generator also recomputes its activations. See pytorch#175024, BasicSR#322 and stylegan2-pytorch#243.
    """

    class Generator(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.last, self.unused = mlp(4, 8, 8, norm=nn.BatchNorm1d), mlp(8, 6), mlp(2, 2)

        def forward(self, noise):
            return self.last(checkpoint(self.first, noise, use_reentrant=False))

    g, d = Generator(), nn.ModuleDict({"score": mlp(6, 8, 1, norm=nn.BatchNorm1d), "decoder": mlp(6, 6)})
    g_adam, d_adam = adams(g, d)
    loader = loader_of(6)
    gan = attach(g, d, g_adam, d_adam)

    def step(number, real, _):
        fakes = [g(torch.randn(BATCH, 4)) for _ in range(2)]
        high, low = d["score"](real), d["score"](fakes[0].detach())
        decoded = F.mse_loss(d["decoder"](real), real) if number == 1 else 0
        descend(d_adam, d_loss(high - low.mean(), low - high.mean()) + decoded)
        descend(g_adam, sum(d_loss(d["score"](fake), d["score"](real)) for fake in fakes))

    epochs(gan, loader, step)
    return g, d


SCRIPTS = [
    *(dcgan, penalty_on_a_table, nested_volumes, scheduled_signals, mixed_precision, bfloat16_autocast),
    *(two_discriminators, bfloat16_weights, relativistic),
]


def seeded(script, attach, seed=0):
    torch.manual_seed(seed)
    random.seed(seed)
    return script(attach)
