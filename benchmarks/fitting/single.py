"""The rival of `dance fit`: its networks in one process, with one discriminator and all images in memory."""

from __future__ import annotations

import copy
from collections.abc import Sequence

import torch
from torch import Tensor

from dance.gan.styled import Critic, Discriminator, Features, Generator, Muon
from dance.gan.styled.generator import FusedGenerator


class SingleProcess:
    """Each step takes ``batch_size`` images of each site. Without ``uses_critic`` it is plain PyTorch."""

    def __init__(self, sites: Sequence[Tensor], batch_size: int = 4, *, uses_critic: bool = True) -> None:
        _, channels, side, _ = sites[0].shape
        self.generator = (FusedGenerator if uses_critic else Generator)(channels, side, len(sites))
        self.average = copy.deepcopy(self.generator).requires_grad_(False)
        self._discriminator = Discriminator(channels, side, len(sites))
        self._g_optimizer = Muon(self.generator.parameters())
        self._d_optimizer = torch.optim.Adam(self._discriminator.parameters(), 2e-3, (0.0, 0.99), fused=True)
        self._critic = Critic(self._discriminator, self._d_optimizer) if uses_critic else None
        self._features = Features()
        self._images = sites
        self._batch_size = batch_size
        self._sites = torch.arange(len(sites)).repeat_interleave(batch_size)
        self._step = 0

    def step(self, *, turns: bool = True) -> None:
        real = torch.cat([images[torch.randint(len(images), (self._batch_size,))] for images in self._images])
        for change in (Tensor.fliplr, Tensor.flipud, Tensor.t) if turns else ():
            is_changed = torch.rand(len(real), 1, 1, 1) < 0.5
            real = torch.where(is_changed, torch.vmap(torch.vmap(change))(real), real)
        fake = self.generator(torch.randn(len(real), Generator.noise_size), self._sites)
        loss = self._critic.step(real, fake, self._sites) if self._critic else self._step_plainly(real, fake)
        self._g_optimizer.zero_grad()
        loss.backward()
        self._g_optimizer.step()
        weight = max(1 / 500, 9 / (10 + self._step))
        with torch.no_grad():
            torch._foreach_lerp_(list(self.average.parameters()), list(self.generator.parameters()), weight)
        self._step += 1

    def _step_plainly(self, real: Tensor, fake: Tensor) -> Tensor:
        fake_maps = self._features(fake)
        self._d_optimizer.zero_grad()
        self._discriminator.compute_loss(self._features(real), fake_maps, self._sites).backward()
        self._d_optimizer.step()
        return self._discriminator.compute_generator_loss(fake_maps, self._sites)
