"""Generators as functions of standard normal noise alone, which gives all of them one interface."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from dance.gan.models.copies import copied

_MANY, _NARROW = 32, 101  # least noise columns for the ratio; turns of the angle otherwise


def turned(noise: Tensor, turns: int = 3) -> Tensor:
    """Returns numbers (n,), uniform in [0, 1), from the angle of the last two columns of normal noise.

    Scaling keeps the angle. Several turns even out the corners of noise that was truncated column by column.
    """
    return (torch.atan2(noise[:, -1], noise[:, -2]) * (turns / math.tau) + turns).frac()


def by_expert(experts: nn.ModuleList, numbers: Tensor, *given: Tensor) -> Tensor:
    """Routes each row of the inputs to the expert in `numbers`, (n,), int64, and returns the images."""
    # Traced or compiled shapes cannot depend on values, so every expert generates every image.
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
    """A column of standard normal noise (n,) -> numbers (n,), int64, with probabilities `shares`."""

    bounds: Tensor
    relative = narrow = False

    def __init__(self, shares: Sequence[float]) -> None:
        super().__init__()
        parts = torch.tensor(shares, dtype=torch.float64)
        below = (parts.cumsum(0) / parts.sum())[:-1].clamp_(max=1.0)
        # The bound between k and k + 1 is the normal quantile of the sum of the shares up to k.
        self.register_buffer("bounds", torch.special.ndtri(below).float())

    def make_relative(self, latent: int) -> None:
        """Chooses by the column's ratio to the other `latent` ones, so that scaling noise keeps the choice.

        The ratio has Student's t distribution. With few columns it would bias their norm, so the choice then
        uses an angle, in sectors too narrow to correlate with them.
        """
        from scipy.special import ndtr, stdtrit

        self.relative, self.narrow = True, latent < _MANY
        if not self.narrow:
            finite = self.bounds.isfinite()  # infinite bounds come from shares of 0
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
        self.net = copied(net).requires_grad_(False).eval()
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
