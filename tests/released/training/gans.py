"""A small GAN at two sites under `dance.gan.attach`, with epochs of twelve steps."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from released.contents import list_leaves
from released.training.regression import Outcome, check_finite, count_steps, get_rank
from torch import Tensor, nn
from torch.nn.functional import softplus
from torch.optim.lr_scheduler import ExponentialLR

import dance

_NOISE_SIZE = 8
_EPOCH_STEPS = 12


class _Generator(nn.Module):
    def __init__(self, *, has_norm: bool) -> None:
        super().__init__()
        norm = nn.BatchNorm1d(16) if has_norm else nn.Identity()
        self.body = nn.Sequential(nn.Linear(_NOISE_SIZE, 16, bias=False), norm, nn.Tanh())
        self.head = nn.Linear(16, 16)

    def forward(self, noise: Tensor) -> Tensor:
        return self.head(self.body(noise))


class _Site:
    """The networks, optimizers and data of a rank."""

    def __init__(self, *, has_norms: bool = False) -> None:
        self.loader = (torch.randn(_EPOCH_STEPS * 16, 16) + get_rank()).split(16)
        self.generator = _Generator(has_norm=has_norms)
        layers = [nn.Linear(16, 16)]
        if has_norms:
            convolution = nn.Conv2d(1, 4, 3, bias=False)
            layers = [nn.Unflatten(1, (1, 4, 4)), convolution, nn.BatchNorm2d(4), nn.Flatten()]
        self.discriminator = nn.Sequential(*layers, nn.Tanh(), nn.Linear(16, 1))
        self.g_optimizer = torch.optim.Adam(self.generator.parameters(), 1e-3, (0.5, 0.999))
        self.d_optimizer = torch.optim.Adam(self.discriminator.parameters(), 2e-3, (0.5, 0.999))

    def attach(self, **options: Any) -> Any:
        parts = (self.generator, self.discriminator, self.g_optimizer, self.d_optimizer)
        return dance.gan.attach(*parts, **{"codec": "none", "main_has_data": True} | options)

    def draw_epoch(self, gan: Any, *, is_pipelined: bool = False) -> Iterator[tuple[Tensor, Tensor]]:
        if is_pipelined:
            yield from gan.samples(self.loader, lambda real: gan.randn(len(real), _NOISE_SIZE))
            return
        for real in gan.batches(self.loader):
            yield real, self.generator(gan.randn(len(real), _NOISE_SIZE))

    def step(self, real: Tensor, fake: Tensor) -> None:
        self.d_optimizer.zero_grad()
        d_losses = softplus(-self.discriminator(real)) + softplus(self.discriminator(fake.detach()))
        d_losses.mean().backward()
        self.d_optimizer.step()
        self.g_optimizer.zero_grad()
        softplus(-self.discriminator(fake)).mean().backward()
        self.g_optimizer.step()


def train_with_checkpoints(*, has_norms: bool = False, is_preempted: bool = False, **options: Any) -> Outcome:
    """Trains for two epochs. A new run that ``is_preempted`` gets SIGTERM in step 17."""
    site = _Site(has_norms=has_norms)
    scheduler = ExponentialLR(site.g_optimizer, 0.98)
    gan = site.attach(checkpoints="checkpoints", **options)
    gan.register_for_checkpointing(g_scheduler=scheduler)
    loaded, first_step = list_leaves(gan.state_dict()), gan.step
    num_steps = 0
    for _ in range(2):
        for real, fake in site.draw_epoch(gan, is_pipelined="pipeline" in options):
            site.step(real, fake)
            num_steps += 1
            if is_preempted and (first_step, num_steps) == (0, 17):
                os.kill(os.getpid(), signal.SIGTERM)
        scheduler.step()
    outcome = Outcome(loaded, first_step, gan.step)
    gan.close()
    check_finite(site.discriminator)
    return outcome


def train_with_own_file(layout: str) -> Outcome:
    """Trains for an epoch. The script saves its networks and optimizers, and loads them before `attach`."""
    site = _Site()
    parts = {"discriminator": site.discriminator, "d_optimizer": site.d_optimizer}
    if get_rank() == 0 or layout == "data-parallel":
        parts |= {"generator": site.generator, "g_optimizer": site.g_optimizer}
    path = Path(f"rank-{get_rank()}.pt")
    if path.exists():
        for name, state in torch.load(path, weights_only=True).items():
            parts[name].load_state_dict(state)
    first_step = count_steps(site.d_optimizer)
    gan = site.attach(layout=layout)
    loaded = list_leaves({name: part.state_dict() for name, part in parts.items()})
    for real, fake in site.draw_epoch(gan):
        site.step(real, fake)
    torch.save({name: part.state_dict() for name, part in parts.items()}, path)
    gan.close()
    check_finite(site.discriminator)
    return Outcome(loaded, first_step, count_steps(site.d_optimizer))
