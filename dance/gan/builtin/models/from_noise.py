"""Makes generators functions of standard normal noise alone, which gives all of them one interface.

Discrete choices are derived from the noise too: the class of an image, or its expert in a mixture.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from dance.gan.builtin.models.copies import copy_module

_MIN_LATENT_FOR_RATIO = 32  # see `Choice.make_relative`
_NARROW_TURNS = 101


def uniform_from_angle(noise: Tensor, turns: int = 3) -> Tensor:
    """Returns numbers (n,), uniform in [0, 1), from the angle of the last two columns of normal noise.

    The result runs through [0, 1) `turns` times per full circle. Scaling the noise does not change it, and
    several turns even out the corners of noise that was truncated column by column.
    """
    angle = torch.atan2(noise[:, -1], noise[:, -2])
    return (angle * (turns / math.tau) + turns).frac()  # adding `turns` makes it positive


def by_expert(experts: nn.ModuleList, expert_ids: Tensor, *inputs: Tensor) -> Tensor:
    """Routes each row of the inputs to its expert in `expert_ids`, (n,), int64, and returns the images."""
    # Traced or compiled shapes cannot depend on values, so every expert generates every image.
    if torch.compiler.is_compiling() or torch.jit.is_tracing():  # type: ignore[attr-defined,no-untyped-call]
        all_images = torch.stack([expert(*inputs) for expert in experts])
        rows = torch.arange(expert_ids.shape[0], device=expert_ids.device)
        return all_images[expert_ids, rows]

    order = expert_ids.argsort(stable=True)
    counts = torch.bincount(expert_ids, minlength=len(experts)).tolist()
    split_inputs = [torch.split(tensor[order], counts) for tensor in inputs]
    images = []
    for index, expert in enumerate(experts):
        # Convolutions take no empty batch, so idle experts are skipped unless all are idle.
        if counts[index] > 0 or len(expert_ids) == 0:
            expert_inputs = [parts[index] for parts in split_inputs]
            images.append(expert(*expert_inputs))
    return torch.cat(images)[order.argsort()]  # in the order of the inputs again


class Choice(nn.Module):
    """Maps a column of standard normal noise (n,) to indices (n,), int64, with probabilities `shares`."""

    bounds: Tensor
    relative = False  # whether `make_relative` has been called
    narrow = False  # whether a relative choice uses an angle instead of a ratio

    def __init__(self, shares: Sequence[float]) -> None:
        super().__init__()
        weights = torch.tensor(shares, dtype=torch.float64)
        cdf = weights.cumsum(0) / weights.sum()
        # The bound between k and k + 1 is the normal quantile of the sum of the shares up to k.
        bounds = torch.special.ndtri(cdf[:-1].clamp(max=1.0))
        self.register_buffer("bounds", bounds.float())

    def make_relative(self, latent: int) -> None:
        """Chooses by the column's ratio to the other `latent` ones, so that scaling noise keeps the choice.

        The ratio has Student's t distribution. With few columns it would bias their norm, so the choice then
        uses an angle, in sectors too narrow to correlate with them.
        """
        from scipy.special import ndtr, stdtrit  # optional, and slow to import

        self.relative = True
        self.narrow = latent < _MIN_LATENT_FOR_RATIO
        if self.narrow:
            return
        is_finite = self.bounds.isfinite()  # infinite bounds come from shares of 0
        cdf = ndtr(self.bounds[is_finite].double().numpy())
        t_quantiles = stdtrit(latent, cdf)
        self.bounds[is_finite] = torch.from_numpy(t_quantiles).float()

    def forward(self, column: Tensor, other_columns: Tensor | None = None) -> Tensor:
        if self.narrow and other_columns is not None:
            points = torch.stack([other_columns[:, -1], column], 1)
            probability = uniform_from_angle(points, _NARROW_TURNS).clamp(1e-6, 1 - 1e-6)
            column = torch.erfinv(2 * probability - 1) * math.sqrt(2)  # its normal quantile
        elif self.relative and other_columns is not None:
            rms = other_columns.square().mean(1).sqrt()
            column = column / rms.clamp(min=1e-20)
        return (column.unsqueeze(1) >= self.bounds).sum(1)


class FromNoise(nn.Module):
    """Maps standard normal float32 noise (n, noise_size) to images (n, c, h, w) in [-1, 1].

    Args:
        net: A generator, which is copied.
        latent: The length of its noise.
        shares: The weights of its classes, if it takes labels. An extra last column of noise then chooses
            an image's class, unless `forward` is given `labels`, (n,), int64.
    """

    def __init__(self, net: nn.Module, latent: int, shares: Sequence[float] = ()) -> None:
        super().__init__()
        self.net = copy_module(net).requires_grad_(False).eval()
        self.choice = Choice(shares) if shares else None
        self.latent = latent
        self.noise_size = latent + 1 if shares else latent

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        inputs = [noise]
        if self.choice is not None:
            latent_noise = noise[:, : self.latent]
            if labels is None:
                labels = self.choice(noise[:, self.latent], latent_noise)
            inputs = [latent_noise, labels]
        images: Tensor = self.net(*inputs)
        return images
