"""Networks whose images grow from 4 to 7 pixels a side to their full size in training (Karras et al. 2018).

They use sngan's blocks, with separate to-image and from-image layers for each size. The current size is
computed from the round and not saved. Images always have their full shape; small ones are upsampled.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, interpolate, relu

from dance.gan.models.layers import Logit, NetShape, beside, conv, cropped, noise_width, pyramid
from dance.gan.models.sngan import Down, Up, to_image


class Growing(nn.Module):
    """A network for images of any of its sizes; 0 is the smallest, and each next one twice as large.

    grown: the current size, initially the largest. A fractional size, such as 1.25, blends the two
    neighbouring sizes by its fractional part.
    """

    def __init__(self, sizes: int) -> None:
        super().__init__()
        self.largest = sizes - 1
        self.grown = float(self.largest)

    def _size(self) -> tuple[int, float]:
        whole = int(self.grown)
        return whole, self.grown - whole


class Generator(Growing):
    """Noise (n, latent), labels (n,) if there are any -> images (n, channels, height, width) in [-1, 1]."""

    def __init__(self, shape: NetShape, channels: int) -> None:
        maps = pyramid("sngan", shape.image)
        super().__init__(maps.doublings + 1)
        self.shape, self.maps = shape, maps
        self.first = nn.Linear(noise_width(shape), channels * maps.height * maps.width)
        self.blocks = nn.ModuleList(Up(channels) for _ in range(self.largest))
        self.images = nn.ModuleList(to_image(channels, shape.image[0]) for _ in range(self.largest + 1))

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        size, share = self._size()
        first: Tensor = self.first(beside(noise, labels, self.shape))
        maps = first.view(first.shape[0], -1, self.maps.height, self.maps.width)
        for block in self.blocks[:size]:
            maps = block(maps)
        images: Tensor = self.images[size](maps)
        if share:
            finer = self.images[size + 1](self.blocks[size](maps))
            images, size = torch.lerp(interpolate(images, scale_factor=2), finer, share), size + 1
        return cropped(interpolate(images, scale_factor=2 ** (self.largest - size)), self.shape.image)


class Discriminator(Growing):
    """Images (n, channels, height, width), labels (n,) if there are any -> one logit an image, (n, 1)."""

    def __init__(self, shape: NetShape, channels: int, norm: str = "spectral") -> None:
        super().__init__(pyramid("sngan", shape.image).doublings + 1)
        wide = (channels, channels)
        self.images = nn.ModuleList(
            conv(norm, (shape.image[0], channels), 1) for _ in range(self.largest + 1)
        )
        self.blocks = nn.ModuleList(Down(norm, wide) for _ in range(self.largest))
        self.last = Down(norm, wide, halve=False)
        self.logit = Logit(norm, channels, shape)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        size, share = self._size()
        seen = size + (share > 0)
        images = avg_pool2d(images, 2 ** (self.largest - seen))
        maps: Tensor = self.images[seen](images)
        if share:
            coarser = self.images[size](avg_pool2d(images, 2))
            maps = torch.lerp(coarser, self.blocks[size](maps), share)
        for block in reversed(self.blocks[:size]):
            maps = block(maps)
        logits: Tensor = self.logit(relu(self.last(maps)).sum((2, 3)), labels)
        return logits


def grown(largest: int, rounds: int, round_index: int) -> float:
    """Returns the size of a round: each is held for half of its phase, then the next one fades in.

    rounds: the number of rounds until the largest size is reached.
    """
    passed = min(1.0, round_index / rounds) * largest
    return int(passed) + max(0.0, 2 * (passed % 1) - 1)


def grow(net: nn.Module, rounds: int, round_index: int) -> bool:
    """Sets a network to the size of a round. Returns whether this activates untrained layers."""
    joins = False
    for part in net.modules():
        if isinstance(part, Growing):
            before = grown(part.largest, rounds, max(0, round_index - 1))
            part.grown = grown(part.largest, rounds, round_index)
            joins = math.ceil(part.grown) > math.ceil(before)
    return joins
