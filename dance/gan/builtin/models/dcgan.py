"""A small DCGAN (Radford et al. 2016) for images from 8 x 8 pixels, without its BatchNorm.

The largest feature map has `channels` channels. Each smaller one has twice as many, up to eight times
`channels`. The generator starts at a small map, and doubles its size `doublings` times to reach the image.
"""

from __future__ import annotations

from itertools import pairwise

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

_MAX_WIDTH_FACTOR = 8
_LAYERS_PER_BLOCK = 3  # convolution, normalization, activation


def _widths(channels: int, doublings: int) -> list[int]:
    """Returns the channels of the feature maps, from the smallest map to that of half the image's size."""
    return [channels * min(_MAX_WIDTH_FACTOR, 2**level) for level in reversed(range(doublings))]


class Generator(nn.Module):
    """Maps noise (n, latent) and optional labels (n,) to images (n, c, h, w) in [-1, 1]."""

    def __init__(self, shape: NetShape, channels: int, *, attention: bool = False) -> None:
        super().__init__()
        self.shape = shape
        self.maps = plan_pyramid("dcgan", shape.image)
        widths = _widths(channels, self.maps.doublings)
        self.first = nn.Linear(noise_width(shape), widths[0] * self.maps.height * self.maps.width)
        layers: list[nn.Module] = [nn.GroupNorm(1, widths[0]), nn.ReLU()]
        first_block_start = len(layers)
        for in_channels, out_channels in pairwise(widths):
            layers.append(nn.ConvTranspose2d(in_channels, out_channels, 4, stride=2, padding=1))
            layers.append(nn.GroupNorm(1, out_channels))
            layers.append(nn.ReLU())
        layers.append(nn.ConvTranspose2d(widths[-1], shape.image[0], 4, stride=2, padding=1))
        layers.append(nn.Tanh())
        if attention:
            block_index = doublings_before_attention(self.maps)
            layers.insert(first_block_start + _LAYERS_PER_BLOCK * block_index, Attention(widths[block_index]))
        self.layers = nn.Sequential(*layers)

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        features: Tensor = self.first(condition_noise(noise, labels, self.shape))
        maps = features.view(features.shape[0], -1, self.maps.height, self.maps.width)
        return center_crop(self.layers(maps), self.shape.image)


class Discriminator(nn.Module):
    """Maps images (n, c, h, w) and optional labels (n,) to one logit per image, (n, 1)."""

    def __init__(
        self, shape: NetShape, channels: int, norm: str = "none", *, attention: bool = False
    ) -> None:
        super().__init__()
        pyramid = plan_pyramid("dcgan", shape.image)
        widths = [shape.image[0], *reversed(_widths(channels, pyramid.doublings))]
        layers: list[nn.Module] = []
        height, width = shape.image[1:]
        for block_index, (in_channels, out_channels) in enumerate(pairwise(widths)):
            layers.append(conv(norm, (in_channels, out_channels), 4, stride=2))
            # The first block sees the image as it is, so it does not normalize.
            layers.append(nn.Identity() if block_index == 0 else norm_layer(norm, out_channels))
            layers.append(nn.LeakyReLU(0.2))
            height //= 2
            width //= 2
        if attention:  # at the same size as in the generator
            block_index = pyramid.doublings - doublings_before_attention(pyramid)
            layers.insert(_LAYERS_PER_BLOCK * block_index, Attention(widths[block_index], norm))
        self.layers = nn.Sequential(*layers, nn.Flatten())
        self.logit = Logit(norm, widths[-1] * height * width, shape)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        logits: Tensor = self.logit(self.layers(images), labels)
        return logits
