"""The building blocks of the networks: sizes, normalized layers, conditioning and self-attention.

Spectral normalization (Miyato et al. 2018) here repeats the power iteration from a fixed start in every
forward pass, where the paper keeps a vector, so that a layer is a function of its parameters alone. No
built-in network has other state, which would silently differ between nodes.

A conditional generator gets the one-hot label beside its noise (Mirza and Osindero 2014), and is paired with
a projection discriminator (Miyato and Koyama 2018, eq. 5). In a mixture, several generators share all layers
but the first, and the discriminator classifies them by its last features (Hoang et al. 2018).

An argument `norm` is "none", "spectral" or "layer".
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

# Power iterations. The estimate is up to 6 % too small for freshly initialized weights, and exact to 0.1 %
# once one singular value dominates (tests/gan/builtin/test_gan_models.py).
_POWER_ITERATIONS = 16
_START_SEED = 0x5EED
_MIN_MAP_SIDE = 4
_MAX_ATTENTION_SIDE = 32  # of a map's short side; the memory of attention grows with its fourth power


class _Start(nn.Module):
    """Normalizes a weight of `rows` rows by a power iteration from the fixed unit vector `start`."""

    start: Tensor

    def __init__(self, rows: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(_START_SEED)
        start = F.normalize(torch.randn(rows, generator=generator), dim=0)
        self.register_buffer("start", start, persistent=False)

    def forward(self, weight: Tensor) -> Tensor:
        """Returns `weight` (rows, ...) divided by its largest singular value as a matrix of `rows` rows."""
        matrix = weight.flatten(1)
        with torch.no_grad():  # u and v are constants to the gradient, as in the paper
            u = self.start
            for _ in range(_POWER_ITERATIONS):
                v = F.normalize(matrix.mT @ u, dim=0)
                u = F.normalize(matrix @ v, dim=0)
        singular_value = u @ (matrix @ v)
        return weight / singular_value.clamp_min(1e-12)


class SpectralLinear(nn.Linear):
    """``nn.Linear`` with spectral normalization and no buffers, as in ``SpectralLinear(128, 1)``.

    Args:
        in_features, out_features, bias: As for ``nn.Linear``.
    """

    def __init__(self, in_features: int, out_features: int, bias: bool = True) -> None:
        super().__init__(in_features, out_features, bias)
        self.normalised = _Start(out_features)

    def forward(self, input: Tensor) -> Tensor:
        return F.linear(input, self.normalised(self.weight), self.bias)


class SpectralConv2d(nn.Conv2d):
    """``nn.Conv2d`` with spectral normalization and no buffers, as in ``SpectralConv2d(3, 64, 4, 2, 1)``.

    Args:
        in_channels, out_channels, kernel_size, stride, padding, bias: As for ``nn.Conv2d``.
    """

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        kernel_size: int,
        stride: int = 1,
        padding: int = 0,
        bias: bool = True,
    ) -> None:
        super().__init__(in_channels, out_channels, kernel_size, stride, padding, bias=bias)
        self.normalised = _Start(out_channels)

    def forward(self, input: Tensor) -> Tensor:
        return F.conv2d(input, self.normalised(self.weight), self.bias, self.stride, self.padding)


def linear(norm: str, in_features: int, out_features: int, *, bias: bool = True) -> nn.Linear:
    """Returns a linear layer, with spectral normalization if `norm` asks for it."""
    layer_class = SpectralLinear if norm == "spectral" else nn.Linear
    return layer_class(in_features, out_features, bias)


def conv(
    norm: str, channels: tuple[int, int], kernel: int, stride: int = 1, *, bias: bool = True
) -> nn.Conv2d:
    """Returns a convolution from channels[0] to channels[1] that keeps the size (times 1 / stride)."""
    layer_class = SpectralConv2d if norm == "spectral" else nn.Conv2d
    in_channels, out_channels = channels
    return layer_class(in_channels, out_channels, kernel, stride, padding=(kernel - 1) // 2, bias=bias)


def norm_layer(norm: str, features: int) -> nn.Module:
    """Returns layer normalization for `features` outputs or channels if `norm` is "layer", else Identity.

    One group over all channels of an image is layer normalisation for images and for vectors alike.
    """
    return nn.GroupNorm(1, features) if norm == "layer" else nn.Identity()


def condition_noise(noise: Tensor, labels: Tensor | None, shape: NetShape) -> Tensor:
    """Returns noise (n, latent), in a conditional run with the one-hot labels (n, classes) to its right.

    With several generators, each has its own columns for the noise and a 1, and all other columns are zero.
    The next linear layer thus has separate weights and biases for each generator.
    """
    if shape.classes:
        assert labels is not None
        return torch.cat([noise, one_hot(labels, shape.classes)], dim=1)
    if shape.generators > 1:
        assert labels is not None
        # Compensates for the layer's initialization, whose fan-in counts the columns of all generators.
        selector = one_hot(labels, shape.generators) * math.sqrt(shape.generators)
        noise_and_one = torch.cat([noise, torch.ones_like(noise[:, :1])], dim=1)
        return (selector.unsqueeze(2) * noise_and_one.unsqueeze(1)).flatten(1)
    return noise


def noise_width(shape: NetShape) -> int:
    """Returns the width of the output of `condition_noise`."""
    if shape.generators > 1:
        return shape.generators * (shape.latent + 1)
    return shape.latent + shape.classes


class Logit(nn.Module):
    """The last layer of a discriminator: features (n, features), labels (n,) or None -> logits (n, 1).

    With several generators the result is (n, 2): the logit, and the log-probability that the classifier
    assigns to generator number `labels`.
    """

    def __init__(self, norm: str, features: int, shape: NetShape) -> None:
        super().__init__()
        self.classes = shape.classes
        self.layer = linear(norm, features, 1)
        self.embedding = linear(norm, features, shape.classes, bias=False) if shape.classes else None
        self.generators = nn.Linear(features, shape.generators) if shape.generators > 1 else None

    def forward(self, features: Tensor, labels: Tensor | None) -> Tensor:
        logits: Tensor = self.layer(features)
        if self.generators is not None:
            assert labels is not None
            log_probabilities = torch.log_softmax(self.generators(features), 1)
            label_log_probability = log_probabilities.gather(1, labels.unsqueeze(1))
            return torch.cat([logits, label_log_probability], 1)
        if self.embedding is None:
            return logits
        assert labels is not None
        projections: Tensor = self.embedding(features) * one_hot(labels, self.classes)
        return logits + projections.sum(1, keepdim=True)


@dataclass(frozen=True, kw_only=True)
class NetShape:
    """The sizes that a custom generator or discriminator is built for; see `Models`."""

    latent: int
    """Length of a noise vector."""
    image: tuple[int, int, int]
    """(channels, height, width)."""
    classes: int = 0
    """The number of classes; 0: both networks are called without labels."""
    generators: int = 1
    """The number of generators that share the network; if above 1, labels are their indices."""


class Pyramid(NamedTuple):
    """Feature maps of (height, width) reach the image size after `doublings`; the excess is cropped."""

    doublings: int
    height: int
    width: int


def plan_pyramid(model: str, image_shape: tuple[int, int, int]) -> Pyramid:
    """Returns a pyramid that starts at 4 to 7 pixels on the short side. Raises ValueError below 8 x 8."""
    _, height, width = image_shape
    short_side = min(height, width)
    if short_side < 2 * _MIN_MAP_SIDE:
        raise ValueError(
            f"model {model}: images of {height} x {width} are too small for its convolutions; "
            "use images of 8 x 8 or more, or --model mlp"
        )
    doublings = math.floor(math.log2(short_side // _MIN_MAP_SIDE))
    scale = 2**doublings
    return Pyramid(doublings=doublings, height=math.ceil(height / scale), width=math.ceil(width / scale))


def center_crop(images: Tensor, image_shape: tuple[int, int, int]) -> Tensor:
    """Returns the middle of images (n, c, h, w) that may be a few pixels too large."""
    _, height, width = image_shape
    top = (images.shape[2] - height) // 2
    left = (images.shape[3] - width) // 2
    return images[:, :, top : top + height, left : left + width]


class Attention(nn.Module):
    """Self-attention (Zhang et al. 2019): every position of maps (n, c, h, w) attends to all positions.

    With 1 x 1 convolutions Q, K (c / 8 channels), V (c / 2) and W, and max over a 2 x 2 window:
        y_i = x_i + gamma W sum_j softmax_j(Q x_i . max K x_j) max V x_j
    gamma is learnt and starts at 0, where the block is the identity.
    """

    def __init__(self, channels: int, norm: str = "none") -> None:
        super().__init__()
        key_channels = max(1, channels // 8)
        value_channels = max(1, channels // 2)
        # No biases: the softmax cancels that of the keys, yet Adam would still move it.
        self.query = conv(norm, (channels, key_channels), 1, bias=False)
        self.key = conv(norm, (channels, key_channels), 1, bias=False)
        self.value = conv(norm, (channels, value_channels), 1, bias=False)
        self.last = conv(norm, (value_channels, channels), 1, bias=False)
        self.gamma = nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        queries: Tensor = self.query(x).flatten(2)
        keys = F.max_pool2d(self.key(x), 2).flatten(2)
        values = F.max_pool2d(self.value(x), 2).flatten(2)
        weights = torch.softmax(queries.mT @ keys, dim=2)  # (n, positions, windows)
        context: Tensor = (values @ weights.mT).reshape(-1, values.shape[1], *x.shape[2:])
        residual: Tensor = self.last(context)
        return x + self.gamma * residual


def doublings_before_attention(pyramid: Pyramid) -> int:
    """Returns where attention goes in a generator: at half the image size, but at most 32 pixels per side."""
    short_side = min(pyramid.height, pyramid.width)
    max_doublings = math.floor(math.log2(_MAX_ATTENTION_SIDE // short_side))
    return min(pyramid.doublings - 1, max_doublings)


def one_hot(labels: Tensor, classes: int) -> Tensor:
    """Returns labels (n,) as float32 rows (n, classes); unlike torch's, also on the meta device."""
    return (labels.unsqueeze(-1) == torch.arange(classes, device=labels.device)).to(torch.float32)
