"""Generators as functions of standard normal noise alone, which is all that users need to know of them."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

_MANY, _NARROW = 32, 101  # columns of noise, and turns of an angle


def turned(noise: Tensor, turns: int = 3) -> Tensor:
    """Returns numbers (n,), uniform in [0, 1), from the angle of the last two columns of normal noise.

    Scaling keeps the angle. Several turns even out the corners of noise that was truncated column by column.
    """
    return (torch.atan2(noise[:, -1], noise[:, -2]) * (turns / math.tau) + turns).frac()


def by_expert(experts: nn.ModuleList, numbers: Tensor, *given: Tensor) -> Tensor:
    """Returns the images of inputs (n, ...), each by the expert with its number, (n,), int64."""
    # In a graph, shapes may not follow from values: all experts make all images.
    if torch.compiler.is_compiling() or torch.jit.is_tracing():  # type: ignore[attr-defined,no-untyped-call]
        drawn = torch.stack([expert(*given) for expert in experts])
        return drawn[numbers, torch.arange(numbers.shape[0], device=numbers.device)]
    order = numbers.argsort(stable=True)
    counts = torch.bincount(numbers, minlength=len(experts)).tolist()
    parts = zip(experts, *(torch.split(each[order], counts) for each in given), strict=True)
    # Convolutions take no empty batch.
    images = torch.cat([expert(*part) for expert, *part in parts if len(part[0]) or not len(numbers)])
    return images[order.argsort()]


class Choice(nn.Module):
    """A column of standard normal noise (n,) -> numbers (n,), int64, each as often as its share says."""

    bounds: Tensor
    relative = narrow = False

    def __init__(self, shares: Sequence[float]) -> None:
        super().__init__()
        parts = torch.tensor(shares, dtype=torch.float64)
        below = (parts.cumsum(0) / parts.sum())[:-1].clamp_(max=1.0)
        # Between number k and k + 1 the normal distribution function has the sum of the shares up to k.
        self.register_buffer("bounds", torch.special.ndtri(below).float())

    def make_relative(self, latent: int) -> None:
        """Chooses by the column's ratio to the other `latent` ones, so that scaling noise keeps the choice.

        The ratio has Student's t distribution. With few columns it would bias their norm; then an angle
        chooses, in sectors too narrow to tell anything about them.
        """
        from scipy.special import ndtr, stdtrit

        self.relative, self.narrow = True, latent < _MANY
        if not self.narrow:
            finite = self.bounds.isfinite()  # others are those of shares of 0
            self.bounds[finite] = torch.from_numpy(
                stdtrit(latent, ndtr(self.bounds[finite].double().numpy()))
            ).float()

    def forward(self, column: Tensor, others: Tensor | None = None) -> Tensor:
        if self.narrow and others is not None:
            place = turned(torch.stack([others[:, -1], column], 1), _NARROW).clamp(1e-6, 1 - 1e-6)
            column = torch.erfinv(2 * place - 1) * math.sqrt(2)
        elif self.relative and others is not None:
            column = column / others.square().mean(1).sqrt().clamp(min=1e-20)
        return (column.unsqueeze(1) >= self.bounds).sum(1)


class FromNoise(nn.Module):
    """Noise (n, noise_size), float32, standard normal -> images (n, c, h, w) in [-1, 1].

    net: a generator; it is copied. shares: of its classes, if it is given labels. The last column of noise
    then chooses an image's class, unless `forward` is given `labels`, (n,), int64.
    """

    def __init__(self, net: nn.Module, latent: int, shares: Sequence[float] = ()) -> None:
        super().__init__()
        self.net = copy.deepcopy(net).requires_grad_(False).eval()
        self.choice = Choice(shares) if shares else None
        self.latent = latent
        self.noise_size = latent + (self.choice is not None)

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        images: Tensor
        if self.choice is None:
            images = self.net(noise)
        else:
            given = self.choice(noise[:, self.latent], noise[:, : self.latent]) if labels is None else labels
            images = self.net(noise[:, : self.latent], given)
        return images
