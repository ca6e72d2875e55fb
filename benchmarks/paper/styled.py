"""The networks and the step of `dance fit`. The condition of an image is its site."""

from __future__ import annotations

import torch
from torch import Tensor

from benchmarks.paper.gans import Gan
from benchmarks.paper.images import Images
from dance.gan.styled import Discriminator, DistanceFloor, Features, Generator, Muon


class StyledGan(Gan):
    betas = (0.0, 0.99)
    g: Generator
    d: Discriminator

    def __init__(
        self, side: int, sites: int, learning_rate: float, features: Features, *, keeps_variety: bool = False
    ) -> None:
        generator = Generator(3, side, sites, fixed_noise=keeps_variety)
        super().__init__(generator, Discriminator(3, side, sites), learning_rate)
        self._floor = DistanceFloor(sites) if keeps_variety else None
        self.g_adam = Muon(self.g.parameters(), learning_rate, self.betas)
        self._features = features
        self._fake_maps: list[Tensor] = []

    def step_discriminator(self, real: Images, fake: Tensor) -> None:
        self._fake_maps = self._features(fake)
        super().step_discriminator(real, fake)

    def list_style(self, site: int) -> list[Tensor]:
        """Returns views of the weights that only ``site`` trains."""
        views = []
        for name, parameter in (*self.g.named_parameters(), *self.d.named_parameters()):
            if name == "conditional":
                views.append(parameter.data[:, site])
            elif name == "tints" or ("norm" in name and parameter.dim() == 2):
                views.append(parameter.data[site - self.g.num_sites])
        return views

    def _make_inputs(self, conditions: Tensor) -> tuple[Tensor, ...]:
        return torch.randn(len(conditions), Generator.noise_size), conditions

    def _compute_discriminator_loss(self, real: Images, fake: Tensor) -> Tensor:
        return self.d.compute_loss(self._features(real.pixels), self._fake_maps, real.conditions)

    def _compute_generator_loss(self, real: Images, fake: Tensor) -> Tensor:
        loss = self.d.compute_generator_loss(self._fake_maps, real.conditions)
        if self._floor is None:
            return loss
        return torch.add(loss, self._floor.compute_generator_loss(real.pixels, fake, real.conditions))
