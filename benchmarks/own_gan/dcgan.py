"""The architecture and the step of PyTorch's DCGAN tutorial, at 32 pixels and a width of 12 for 64."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

import dance.data

SITES, BATCH, NOISE, WIDTH, RATE = 4, 32, 100, 12, 1e-3
DATA = "fashion-mnist"


class Gan:
    """Both networks with their optimizers. ``group_norm`` replaces the discriminator's BatchNorm."""

    def __init__(self, seed: int, *, group_norm: bool = False) -> None:
        torch.manual_seed(seed)
        widths = [WIDTH, 2 * WIDTH, 4 * WIDTH]
        g: list[nn.Module] = []
        for before, after in pairwise([NOISE, *reversed(widths)]):
            stride, padding = (1, 0) if before == NOISE else (2, 1)
            g += [
                nn.ConvTranspose2d(before, after, 4, stride, padding, bias=False),
                nn.BatchNorm2d(after),
                nn.ReLU(),
            ]
        d: list[nn.Module] = [nn.Conv2d(1, WIDTH, 4, 2, 1, bias=False), nn.LeakyReLU(0.2)]
        for before, after in pairwise(widths):
            norm = nn.GroupNorm(4, after) if group_norm else nn.BatchNorm2d(after)
            d += [nn.Conv2d(before, after, 4, 2, 1, bias=False), norm, nn.LeakyReLU(0.2)]
        self.g = nn.Sequential(*g, nn.ConvTranspose2d(WIDTH, 1, 4, 2, 1, bias=False), nn.Tanh())
        self.d = nn.Sequential(*d, nn.Conv2d(widths[-1], 1, 4, bias=False), nn.Sigmoid(), nn.Flatten(0))
        for name, each in (*self.g.named_parameters(), *self.d.named_parameters()):
            if name.endswith("weight"):
                nn.init.normal_(each, float(each.dim() == 1), 0.02)
        for net in (self.g, self.d):
            net.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # a fifth faster
        self.g_adam, self.d_adam = (
            torch.optim.Adam(net.parameters(), RATE, (0.5, 0.999)) for net in (self.g, self.d)
        )

    def generate(self, count: int) -> Tensor:
        images: Tensor = self.g(torch.randn(count, NOISE, 1, 1))
        return images

    def loss(self, images: Tensor, label: float) -> Tensor:
        return functional.binary_cross_entropy(self.d(images), torch.full((len(images),), label))

    def discriminator_step(self, real: Tensor, fake: Tensor) -> None:
        self.d_adam.zero_grad()
        torch.autograd.backward(self.loss(real, 1.0) + self.loss(fake.detach(), 0.0))
        self.d_adam.step()

    def step(self, real: Tensor) -> None:
        fake = self.generate(len(real))
        self.discriminator_step(real, fake)
        self.g_adam.zero_grad()
        torch.autograd.backward(self.loss(fake, 1.0))
        self.g_adam.step()

    @torch.no_grad()
    def samples(self, count: int) -> Tensor:
        """Returns images of 28 pixels. As in the tutorial, the generator stays in training mode."""
        with torch.random.fork_rng():
            torch.manual_seed(0)
            return self.generate(count)[:, :, 2:-2, 2:-2].clone()


@cache
def images_of(site: int | None) -> Tensor:
    """Returns a quarter of the images sorted by class, so two classes and half of a third; None: all."""
    data = dance.data.load(DATA)
    assert data.labels is not None
    rows = data.labels.argsort(stable=True)
    return data.images[rows if site is None else rows.chunk(SITES)[site]]


def batches(site: int | None, steps: int) -> Iterator[Tensor]:
    """Yields random batches of a site, or of all data in a batch as large as those of all sites."""
    images, size = images_of(site), BATCH * (SITES if site is None else 1)
    for _ in range(steps):
        yield functional.pad(images[torch.randint(len(images), (size,))], (2, 2, 2, 2), value=-1.0)
