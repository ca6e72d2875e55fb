"""A residual generator without BatchNorm, so that a sample does not depend on the other sites' batches."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import cast

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.common.filters import blur
from dance.gan.styled import core_layers

# Each level has twice the side of the one before. Images above 64 pixels add levels like the last.
_WIDTHS = (64, 48, 24)
_DEPTHS = (2, 2, 1)
_FIRST_SIDE = 8
_FIRST_NOISE_MAPS = 16
_DETAIL_NOISE_MAPS = 2
_STYLE_NOISE_SIZE = 16
_FIXED_NOISE_GAIN = 2.0
_STYLE_GAIN = 3.0  # makes sites and classes learn that much faster


class _StyledNorm(nn.Module):
    """GroupNorm with a gain and an offset from the style, and SiLU. Sites and classes begin alike."""

    def __init__(self, width: int, style_size: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(style_size, 2 * width))
        nn.init.normal_(self.weight[:_STYLE_NOISE_SIZE], std=0.03)
        self.norm = nn.GroupNorm(8, width)

    def forward(self, maps: Tensor, style: Tensor) -> Tensor:
        gain, offset = (style @ self.weight)[:, :, None, None].chunk(2, 1)
        return F.silu(torch.addcmul(offset, self.norm(maps), 1 + gain))


class _FusedNorm(_StyledNorm):
    def forward(self, maps: Tensor, style: Tensor) -> Tensor:
        if not core_layers.can_run(maps) or torch.is_autocast_enabled("cpu"):
            return super().forward(maps, style)
        gain, offset = (style @ self.weight).chunk(2, 1)
        gain = 1 + gain
        offset = torch.addcmul(offset, self.norm.bias, gain)
        return core_layers.normalize(maps, self.norm.weight * gain, offset, self.norm)


class _NoiseMaps(nn.Module):
    """Maps from a fixed projection of the noise. Without them, fine textures become regular hatching."""

    projection: Tensor

    def __init__(self, count: int, side: int, width: int) -> None:
        super().__init__()
        self._shape = (side, side, count)
        self.register_buffer(
            "projection", F.normalize(torch.randn(Generator.noise_size, count * side**2), dim=0)
        )
        self.weight = nn.Parameter(0.12 * torch.randn(count, width))

    def forward(self, noise: Tensor) -> Tensor:
        return (torch.unflatten(noise @ self.projection, 1, self._shape) @ self.weight).permute(0, 3, 1, 2)


class _Level(nn.Module):
    def __init__(
        self, noise_maps: int, side: int, width: int, depth: int, build_norm: Callable[[int], nn.Module]
    ) -> None:
        super().__init__()
        self.noise_maps = _NoiseMaps(noise_maps, side, width)
        self.norms = nn.ModuleList(build_norm(width) for _ in range(depth))
        self.convs = nn.ModuleList(nn.Conv2d(width, width, 3, padding=1) for _ in range(depth))

    def forward(self, maps: Tensor, noise: Tensor, style: Tensor) -> Tensor:
        maps = self.noise_maps(noise) + maps
        for norm, conv in zip(self.norms, self.convs, strict=True):
            maps = maps + conv(norm(maps, style))
        return cast(Tensor, maps)


class Generator(nn.Module):
    """Maps noise (n, 64), sites (n,) and optional labels (n,) to images, which may exceed [-1, 1] a little.

    Args:
        channels: 1 or 3.
        image_size: Pixels per side.
        num_sites: The number of styles. Sites count from 0.
        num_classes: 0 without labels.
        fixed_noise: Doubles the weights by which the noise enters, and freezes them. Otherwise the first
            steps may turn the noise down, and all samples become alike.

    Example::

        images = Generator(3, 64, num_sites=2)(torch.randn(8, 64), torch.full((8,), 1))
    """

    noise_size = 64
    coordinates: Tensor
    _norm_class = _StyledNorm

    def __init__(
        self,
        channels: int,
        image_size: int,
        num_sites: int,
        num_classes: int = 0,
        *,
        fixed_noise: bool = False,
    ) -> None:
        super().__init__()
        self.image_size = image_size
        self.num_sites = num_sites
        self.num_classes = num_classes
        num_levels = max(len(_WIDTHS), round(math.log2(image_size / _FIRST_SIDE)))
        side = math.ceil(image_size / 2**num_levels)
        widths = _WIDTHS + _WIDTHS[-1:] * (num_levels - len(_WIDTHS))
        depths = _DEPTHS + _DEPTHS[-1:] * (num_levels - len(_DEPTHS))
        build_norm = partial(self._norm_class, style_size=_STYLE_NOISE_SIZE + num_sites + num_classes)

        line = torch.linspace(-1, 1, side)
        rows, columns = torch.meshgrid(line, line, indexing="ij")
        self.register_buffer(
            "coordinates", torch.stack([3 * torch.hypot(rows, columns) - 2.4, rows, columns])[None]
        )
        self.first = nn.Conv2d(3, widths[0], 1)
        nn.init.normal_(self.first.weight, std=0.14)
        nn.init.zeros_(self.first.get_parameter("bias"))
        self.levels = nn.ModuleList()
        for index, (width, depth) in enumerate(zip(widths, depths, strict=True)):
            noise_maps = _DETAIL_NOISE_MAPS if index else _FIRST_NOISE_MAPS
            self.levels.append(_Level(noise_maps, side * 2**index, width, depth, build_norm))
        self.narrowings = nn.ModuleList(nn.Conv2d(wide, narrow, 1) for wide, narrow in pairwise(widths))
        self.last_norm = build_norm(widths[-1])
        self.last = nn.Conv2d(widths[-1], 4 * channels, 3, padding=1, bias=False)
        self.tints = nn.Parameter(torch.zeros(num_sites, channels, 1, 1))
        with torch.no_grad():  # the four pixels of each position begin equal
            self.last.weight.copy_(0.5 * self.last.weight[:channels].repeat_interleave(4, 0))
        if fixed_noise:
            self.get_parameter("levels.0.noise_maps.weight").requires_grad_(False).mul_(_FIXED_NOISE_GAIN)

    def forward(self, noise: Tensor, sites: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns images (n, channels, image_size, image_size)."""
        conditions = encode_conditions(sites, labels, self.num_sites, self.num_classes).to(noise.dtype)
        style = torch.cat([noise[:, :_STYLE_NOISE_SIZE], conditions], 1)
        maps = self.first(self.coordinates)
        for index, level in enumerate(self.levels):
            if index:
                maps = F.interpolate(self.narrowings[index - 1](maps), scale_factor=2, mode="bilinear")
            maps = level(maps, noise, style)
        pixels = self.last(self.last_norm(maps, style)).contiguous()  # the blur is slower with channels last
        images = blur(F.pixel_shuffle(pixels, 2))
        return images[:, :, : self.image_size, : self.image_size] + _STYLE_GAIN * self.tints[sites]


class FusedGenerator(Generator):
    """For training: on a CPU its norms run in the core. It has no second derivative, and does not export."""

    _norm_class = _FusedNorm


def encode_conditions(sites: Tensor, labels: Tensor | None, num_sites: int, num_classes: int) -> Tensor:
    """Returns scaled one-hot rows, (n, num_sites + num_classes)."""
    rows = sites[:, None] == torch.arange(num_sites, device=sites.device)
    if num_classes:
        if labels is None:
            raise ValueError(f"this network has {num_classes} classes; pass the labels after the sites")
        rows = torch.cat([rows, labels[:, None] == torch.arange(num_classes, device=sites.device)], 1)
    return _STYLE_GAIN * rows


@torch.no_grad()
def exaggerate_classes(net: Generator, gain: float) -> Generator:
    """Returns a copy in which each class lies ``gain`` times as far from the mean of the classes."""
    net = copy.deepcopy(net)
    for module in net.modules():
        if isinstance(module, _StyledNorm):
            class_rows = module.weight[_STYLE_NOISE_SIZE + net.num_sites :]
            class_rows.lerp_(class_rows.mean(0), 1 - gain)
    return net


def transfer_weights(
    old: Generator, new: Generator, sites: Sequence[int | None], classes: Sequence[int | None]
) -> None:
    """Copies a generator to one of the same size. The lists have the old number of each site and class."""
    state = old.state_dict()
    for name, module in old.named_modules():
        if isinstance(module, _StyledNorm):
            sizes = [_STYLE_NOISE_SIZE, old.num_sites, old.num_classes]
            noise_rows, site_rows, class_rows = torch.split(state[f"{name}.weight"], sizes)
            site_rows = _take_rows(site_rows, sites)
            if old.num_classes and not classes:  # each image has had one of these rows
                site_rows = site_rows + class_rows.mean(0)
            state[f"{name}.weight"] = torch.cat([noise_rows, site_rows, _take_rows(class_rows, classes)])
    state["tints"] = _take_rows(state["tints"], sites)
    channels = new.tints.shape[1]
    if channels != old.tints.shape[1]:  # either way it begins in grey
        state["tints"] = state["tints"].mean(1, keepdim=True).expand_as(new.tints)
        grey_weight = torch.unflatten(state["last.weight"], 0, (-1, 4)).mean(0)
        state["last.weight"] = grey_weight.repeat(channels, 1, 1, 1)
    new.load_state_dict(state)


def _take_rows(rows: Tensor, numbers: Sequence[int | None]) -> Tensor:
    """None gets the mean of the rows that are taken, so that nothing remains of the others."""
    kept_rows = rows[[number for number in numbers if number is not None]]
    mean = kept_rows.sum(0, keepdim=True) / max(len(kept_rows), 1)
    return torch.cat([rows, mean])[[-1 if number is None else number for number in numbers]]
