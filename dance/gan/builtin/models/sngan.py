"""The residual GAN of Miyato et al. 2018 (table 4) for 32 x 32 images, narrower and without BatchNorm.

It takes any size from 8 x 8 pixels: the generator starts at 4 to 7 pixels on the short side, and doubles the
size `doublings` times to reach the image.
"""

from __future__ import annotations

import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.builtin.models.layers import (
    Attention,
    Logit,
    NetShape,
    center_crop,
    condition_noise,
    conv,
    doublings_before_attention,
    noise_width,
    norm_layer,
    plan_pyramid,
)


class Up(nn.Module):
    """A residual block that upsamples (n, c, h, w) to (n, c, 2 h, 2 w)."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.norm1 = nn.GroupNorm(1, channels)
        self.conv1 = nn.Conv2d(channels, channels, 3, padding=1)
        self.norm2 = nn.GroupNorm(1, channels)
        self.conv2 = nn.Conv2d(channels, channels, 3, padding=1)

    def forward(self, x: Tensor) -> Tensor:
        residual: Tensor = F.interpolate(F.relu(self.norm1(x)), scale_factor=2)
        residual = self.conv2(F.relu(self.norm2(self.conv1(residual))))
        shortcut: Tensor = F.interpolate(x, scale_factor=2)
        output: Tensor = residual + shortcut
        return output


class Down(nn.Module):
    """A residual block from widths[0] to widths[1] channels, which halves height and width if `halve`.

    The `first` block takes the image: it does not normalize or activate its input, and its shortcut changes
    the number of channels.
    """

    def __init__(self, norm: str, widths: tuple[int, int], *, first: bool = False, halve: bool = True):
        super().__init__()
        in_channels, out_channels = widths
        self.first = first
        self.halve = halve
        self.norm1 = nn.Identity() if first else norm_layer(norm, in_channels)
        self.conv1 = conv(norm, (in_channels, out_channels), 3)
        self.norm2 = norm_layer(norm, out_channels)
        self.conv2 = conv(norm, (out_channels, out_channels), 3)
        self.short = conv(norm, widths, 1) if first else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        residual: Tensor = x if self.first else F.relu(self.norm1(x))
        residual = self.conv2(F.relu(self.norm2(self.conv1(residual))))
        if self.halve:
            residual = F.avg_pool2d(residual, 2)
            x = F.avg_pool2d(x, 2)
        shortcut: Tensor = self.short(x)
        return shortcut + residual


def to_image(channels: int, colours: int) -> nn.Sequential:
    """Returns the layers from maps (n, channels, h, w) to images (n, colours, h, w)."""
    return nn.Sequential(
        nn.GroupNorm(1, channels), nn.ReLU(), nn.Conv2d(channels, colours, 3, padding=1), nn.Tanh()
    )


class Generator(nn.Module):
    """Maps noise (n, latent) and optional labels (n,) to images (n, c, h, w) in [-1, 1]."""

    def __init__(self, shape: NetShape, channels: int, *, attention: bool = False) -> None:
        super().__init__()
        self.shape = shape
        self.maps = plan_pyramid("sngan", shape.image)
        self.first = nn.Linear(noise_width(shape), channels * self.maps.height * self.maps.width)
        blocks: list[nn.Module] = [Up(channels) for _ in range(self.maps.doublings)]
        if attention:
            blocks.insert(doublings_before_attention(self.maps), Attention(channels))
        self.blocks = nn.Sequential(*blocks)
        self.last = to_image(channels, shape.image[0])

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        features: Tensor = self.first(condition_noise(noise, labels, self.shape))
        maps = features.view(features.shape[0], -1, self.maps.height, self.maps.width)
        return center_crop(self.last(self.blocks(maps)), self.shape.image)


class Discriminator(nn.Module):
    """Maps images (n, c, h, w) and optional labels (n,) to one logit per image, (n, 1)."""

    def __init__(
        self, shape: NetShape, channels: int, norm: str = "spectral", *, attention: bool = False
    ) -> None:
        super().__init__()
        pyramid = plan_pyramid("sngan", shape.image)
        widths = (channels, channels)
        # Images of 32 pixels and more are halved down to 8 to 15 pixels, and smaller ones down to 4 to 7.
        blocks: list[nn.Module] = [Down(norm, (shape.image[0], channels), first=True)]
        blocks.extend(Down(norm, widths) for _ in range(pyramid.doublings - 2))
        blocks.append(Down(norm, widths, halve=pyramid.doublings == 2))
        blocks.append(Down(norm, widths, halve=False))
        if attention:  # at the same size as in the generator
            block_index = pyramid.doublings - doublings_before_attention(pyramid)
            blocks.insert(block_index, Attention(channels, norm))
        self.blocks = nn.Sequential(*blocks)
        self.logit = Logit(norm, channels, shape)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        features = F.relu(self.blocks(images)).sum((2, 3))
        logits: Tensor = self.logit(features, labels)
        return logits
