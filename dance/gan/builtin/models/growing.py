"""Networks whose images grow from 4 to 7 pixels per side to full size in training (Karras et al. 2018).

They use sngan's blocks, with separate to-image and from-image layers for each size. The current size is
computed from the round and not saved. Images always have their full shape; small ones are upsampled.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, interpolate, relu

from dance.gan.builtin.models.layers import (
    Logit,
    NetShape,
    center_crop,
    condition_noise,
    conv,
    noise_width,
    plan_pyramid,
)
from dance.gan.builtin.models.sngan import Down, Up, to_image


class Growing(nn.Module):
    """A network for images of any of its sizes; 0 is the smallest, and each next one twice as large.

    Attributes:
        largest: The index of the full size.
        grown: The current size, initially the largest. A fractional size, such as 1.25, blends the two
            neighbouring sizes by its fractional part.
    """

    def __init__(self, num_sizes: int) -> None:
        super().__init__()
        self.largest = num_sizes - 1
        self.grown = float(self.largest)

    def _size_and_fade(self) -> tuple[int, float]:
        """Returns the last complete size, and the weight with which the next one is faded in."""
        size = int(self.grown)
        return size, self.grown - size


class Generator(Growing):
    """Maps noise (n, latent) and optional labels (n,) to images (n, c, h, w) in [-1, 1]."""

    def __init__(self, shape: NetShape, channels: int) -> None:
        pyramid = plan_pyramid("sngan", shape.image)
        super().__init__(pyramid.doublings + 1)
        self.shape = shape
        self.maps = pyramid
        self.first = nn.Linear(noise_width(shape), channels * pyramid.height * pyramid.width)
        self.blocks = nn.ModuleList(Up(channels) for _ in range(self.largest))
        # One to-image layer per size.
        self.images = nn.ModuleList(to_image(channels, shape.image[0]) for _ in range(self.largest + 1))

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        size, fade = self._size_and_fade()
        features: Tensor = self.first(condition_noise(noise, labels, self.shape))
        maps = features.view(features.shape[0], -1, self.maps.height, self.maps.width)
        for block in self.blocks[:size]:
            maps = block(maps)
        images: Tensor = self.images[size](maps)
        if fade:
            fine_images = self.images[size + 1](self.blocks[size](maps))
            images = torch.lerp(interpolate(images, scale_factor=2), fine_images, fade)
            size += 1
        images = interpolate(images, scale_factor=2 ** (self.largest - size))
        return center_crop(images, self.shape.image)


class Discriminator(Growing):
    """Maps images (n, c, h, w) and optional labels (n,) to one logit per image, (n, 1)."""

    def __init__(self, shape: NetShape, channels: int, norm: str = "spectral") -> None:
        super().__init__(plan_pyramid("sngan", shape.image).doublings + 1)
        widths = (channels, channels)
        # One from-image layer per size.
        self.images = nn.ModuleList(
            conv(norm, (shape.image[0], channels), 1) for _ in range(self.largest + 1)
        )
        self.blocks = nn.ModuleList(Down(norm, widths) for _ in range(self.largest))
        self.last = Down(norm, widths, halve=False)
        self.logit = Logit(norm, channels, shape)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        size, fade = self._size_and_fade()
        input_size = size + 1 if fade else size
        images = avg_pool2d(images, 2 ** (self.largest - input_size))
        maps: Tensor = self.images[input_size](images)
        if fade:
            coarse_maps = self.images[size](avg_pool2d(images, 2))
            maps = torch.lerp(coarse_maps, self.blocks[size](maps), fade)
        for block in reversed(self.blocks[:size]):
            maps = block(maps)
        features = relu(self.last(maps)).sum((2, 3))
        logits: Tensor = self.logit(features, labels)
        return logits


def size_at_round(largest: int, rounds: int, round_index: int) -> float:
    """Returns the size of a round: each is held for half of its phase, then the next one fades in.

    The `largest` size is reached after `rounds` rounds.
    """
    phases_passed = min(1.0, round_index / rounds) * largest
    progress_in_phase = phases_passed % 1
    fade = max(0.0, 2 * progress_in_phase - 1)
    return int(phases_passed) + fade


def grow(net: nn.Module, rounds: int, round_index: int) -> None:
    """Sets a network to the size of a round, unless it grows in 0 ``rounds``."""
    for module in net.modules() if rounds else ():
        if isinstance(module, Growing):
            module.grown = size_at_round(module.largest, rounds, round_index)
