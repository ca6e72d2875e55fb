"""The networks of `--model painter`: Gaussians draw a sketch, and a small convolutional network paints it.

Its discriminator is a small head on each feature map of a frozen ResNet-18 (Sauer et al. 2021, Projected
GANs). `dance.gan.nodes.painting` trains them.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.config.model_specs import FOR_PHOTOGRAPHS
from dance.gan.models.from_noise import by_expert
from dance.gan.models.gaussians import Gaussians, Layout
from dance.gan.models.layers import NetShape, one_hot

Fit = Mapping[str, Tensor]  # the Gaussians of one node, as `gaussians.fit` returns them

THUMBNAIL = 16  # pixels on a side of the image that the first head sees
_SKETCH_NUMEL, _SKETCH_NBYTES, _RANK = 1024, 90_000, 5
_WIDTHS, _DEPTHS = (64, 64, 48, 32), (1, 3, 3, 1)  # at a sixteenth of the image's side, an eighth, ...
_FIRST_NOISE = 16  # channels
_FEATURES = (64, 128, 256)  # of ResNet-18; a node without a discriminator needs no weights to know them
_HEAD = 64
_MEASURED = 96  # samples from which BatchNorm's statistics are computed for evaluation
_PROJECTION_SEED = 0x5EED


def layout(shape: NetShape) -> Layout:
    """Returns the size of one node's sketches: images are halved until they have few enough values."""
    channels, height, width = shape.image
    while channels * height * width > _SKETCH_NUMEL:
        height, width = -(-height // 2), -(-width // 2)
    found = Layout.within((channels, height, width), _SKETCH_NBYTES, _RANK)
    return Layout(shape=found.shape, clusters=max(found.clusters, shape.classes), rank=found.rank)


def resized(images: Tensor, size: Sequence[int]) -> Tensor:
    """Returns images (n, c, h, w) at another (height, width), without aliasing."""
    smaller = size[0] < images.shape[2]
    resampled: Tensor = F.interpolate(images, tuple(size), mode="area" if smaller else "bilinear")
    return resampled


def _last(maps: Tensor) -> Tensor:
    """Returns maps in channels_last format, in which convolutions are fastest."""
    return maps.contiguous(memory_format=torch.channels_last)


def _convolution(before: int, after: int, side: int = 3) -> nn.Conv2d:
    return nn.Conv2d(before, after, side, padding=side // 2, bias=False)


def _activation(width: int) -> tuple[nn.Module, nn.Module]:
    return nn.BatchNorm2d(width, track_running_stats=False), nn.SiLU()  # `Sketched` measures them


class _Residual(nn.Module):
    """A pre-activation residual block (He et al. 2016) of one convolution."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.change = nn.Sequential(*_activation(width), _convolution(width, width))

    def forward(self, maps: Tensor) -> Tensor:
        return torch.add(maps, self.change(maps))


class Generator(nn.Module):
    """Noise (n, latent), sketches (n, c, y, x), perhaps labels (n,) -> images (n, c, h, w), unclipped.

    The sketch and a channel of noise enter at every size. All noise is a fixed projection of the given one.
    It is deep and narrow: with one wide layer a size it paints textures where the sketch has no shapes.
    """

    projection: Tensor

    def __init__(self, shape: NetShape) -> None:
        super().__init__()
        channels, height, width = shape.image
        if (sides := FOR_PHOTOGRAPHS.sides) and not FOR_PHOTOGRAPHS.suits(shape.image):
            raise ValueError(
                f"model painter: takes grey or colour images of {sides[0]} to {sides[-1]} pixels a side, "
                f"got {width} x {height} with {channels} channels; add --image-size 64, or use --model dcgan"
            )
        self.shape = shape
        self.sizes = [(-(-height // 2**k), -(-width // 2**k)) for k in range(len(_WIDTHS), 0, -1)]
        self.numels = [math.prod(size) * (1 if k else _FIRST_NOISE) for k, size in enumerate(self.sizes)]
        random = torch.Generator().manual_seed(_PROJECTION_SEED)
        projection = F.normalize(torch.randn(shape.latent, sum(self.numels), generator=random), dim=0)
        self.register_buffer("projection", projection, persistent=False)
        inputs = 16 * channels + _FIRST_NOISE + shape.classes
        self.first = nn.Sequential(_convolution(inputs, _WIDTHS[0]), *_activation(_WIDTHS[0]))
        self.narrowings = nn.ModuleList(_convolution(*pair, 1) for pair in pairwise(_WIDTHS))
        self.hints = nn.ModuleList(_convolution(channels + 1, width) for width in _WIDTHS[1:])
        self.blocks = nn.ModuleList(
            nn.Sequential(*(_Residual(width) for _ in range(depth)))
            for width, depth in zip(_WIDTHS, _DEPTHS, strict=True)
        )
        self.before_last = nn.Sequential(*_activation(_WIDTHS[-1]))
        self.last = nn.Conv2d(_WIDTHS[-1], 4 * channels, 3, padding=1)
        with torch.no_grad():  # the four pixels of a cell begin alike, and close to the sketch
            self.last.weight.copy_(0.3 * self.last.weight[:channels].repeat_interleave(4, 0))
            self.last.get_parameter("bias").zero_()

    def forward(self, noise: Tensor, sketches: Tensor, labels: Tensor | None = None) -> Tensor:
        first, *grains = torch.split(noise @ self.projection, self.numels, 1)
        rows, columns = self.sizes[0]
        given = [F.pixel_unshuffle(resized(sketches, (4 * rows, 4 * columns)), 4)]
        given.append(0.5 * torch.unflatten(first, 1, (_FIRST_NOISE, rows, columns)))
        if labels is not None:
            given.append(one_hot(labels, self.shape.classes)[:, :, None, None].expand(-1, -1, rows, columns))
        maps = self.blocks[0](self.first(_last(torch.cat(given, 1))))
        for number, (size, grain) in enumerate(zip(self.sizes[1:], grains, strict=True)):
            hint = _last(torch.cat([2 * resized(sketches, size), torch.unflatten(grain, 1, (1, *size))], 1))
            maps = resized(self.narrowings[number](maps), size) + self.hints[number](hint)
            maps = self.blocks[number + 1](maps)
        detail = F.pixel_shuffle(self.last(self.before_last(maps)).float(), 2)
        # Means of 2 x 2 pixels have no chequerboard pattern.
        detail = F.pad(detail, (0, 1, 0, 1), "replicate")
        detail = detail[..., 1:] + detail[..., :-1]
        detail = 0.25 * (detail[:, :, 1:] + detail[:, :, :-1])
        _, height, width = self.shape.image
        detail = detail[:, :, :height, :width]
        if sketches.shape[2] == height:  # a sketch of full size knows where the plain background is
            detail = detail * (2 - 2 * sketches.abs()).clamp(max=1)
        return (detail + resized(sketches, (height, width))).contiguous()


class Sketched(nn.Module):
    """Noise (n, latent), labels (n,) if conditional -> images (n, c, h, w) in [-1, 1].

    fits: the Gaussians of nodes. painters: one for all fits, or one for each. shares: each node's share of
    the samples; by default proportional to its number of images.
    """

    def __init__(
        self,
        shape: NetShape,
        painters: Sequence[nn.Module],
        fits: Sequence[Fit],
        shares: Sequence[float] = (),
    ) -> None:
        super().__init__()
        fits = [*fits]
        for number, share in enumerate(shares):
            counts, labels = fits[number]["clusters"].T
            fits[number] = {
                **fits[number],
                "clusters": torch.stack([counts * share / counts.sum(), labels], 1),
            }
        self.gaussians = Gaussians(layout(shape), fits, shape.classes)
        groups = [[each] for each in fits] if len(painters) > 1 else [fits]
        self.painters = nn.ModuleList(_settled(shape, *pair) for pair in zip(painters, groups, strict=True))

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        clusters = self.gaussians.choose(noise, labels)
        given = noise, self.gaussians.draw(noise, clusters), *([] if labels is None else [labels])
        numbers = self.gaussians.owners[clusters].clamp(max=len(self.painters) - 1)
        return by_expert(self.painters, numbers, *given).clamp(-1, 1)


def painting(shape: NetShape, painter: nn.Module, fits: Sequence[Fit]) -> Callable[[Tensor], Tensor]:
    """Returns a function from noise to paintings of these sketches, of all their classes."""
    gaussians = Gaussians(layout(shape), fits)

    def paint(noise: Tensor) -> Tensor:
        clusters = gaussians.to(noise.device).choose(noise)
        labels = gaussians.labels[clusters] if shape.classes else None
        images: Tensor = painter(noise, gaussians.draw(noise, clusters), labels)
        return images

    return paint


@torch.no_grad()
def _settled(shape: NetShape, painter: nn.Module, fits: Sequence[Fit]) -> nn.Module:
    """Returns a copy on the CPU whose BatchNorm has the statistics of its paintings of these sketches.

    They can be recomputed from the weights, so nodes need not send, average or save them.
    """
    painter = copy.deepcopy(painter).cpu()
    for norm in (each for each in painter.modules() if isinstance(each, nn.BatchNorm2d)):
        norm.track_running_stats, norm.momentum = True, 1.0
        norm.running_mean, norm.running_var = torch.zeros(norm.num_features), torch.ones(norm.num_features)
        norm.num_batches_tracked = torch.tensor(0)
    noise = torch.randn(_MEASURED, shape.latent, generator=torch.Generator().manual_seed(0))
    painting(shape, painter.train(), fits)(noise)
    return painter.eval()


class _Spectral(nn.Conv2d):
    """A convolution with spectral normalization, by repeated squaring of the weight's small Gram matrix."""

    def forward(self, input: Tensor) -> Tensor:
        matrix = self.weight.flatten(1)
        with torch.autocast("cpu", enabled=False):
            power = matrix.detach() @ matrix.detach().mT
            for _ in range(5):
                power = torch.matrix_power(power / power.trace().clamp_min(1e-20), 2)
            largest = (F.normalize(power.sum(1), dim=0) @ matrix).norm().clamp_min(1e-12)
        return F.conv2d(input, self.weight * largest.reciprocal(), self.bias, self.stride, self.padding)


class Discriminator(nn.Module):
    """A thumbnail and ResNet's maps, labels (n,) if conditional -> logits (n, positions) for each map."""

    def __init__(self, shape: NetShape) -> None:
        super().__init__()
        self.classes = shape.classes
        self.heads = nn.ModuleList()
        for number, widths in enumerate([(shape.image[0], 32, 32), *((each, _HEAD) for each in _FEATURES)]):
            kernel, layers = (4, 2, 1) if number < 2 else (3, 1, 1), nn.Sequential()  # large maps are halved
            for pair in pairwise(widths):
                layers.extend([_Spectral(*pair, *kernel), nn.LeakyReLU(0.2)])
            self.heads.append(layers.append(_Spectral(widths[-1], 1 + shape.classes, 1)))

    def forward(self, maps: Sequence[Tensor], labels: Tensor | None = None) -> list[Tensor]:
        found = [head(each).float().flatten(2) for head, each in zip(self.heads, maps, strict=True)]
        if labels is None:
            return [each[:, 0] for each in found]
        own = one_hot(labels, self.classes).unsqueeze(2)  # a projection discriminator
        return [each[:, 0] + (each[:, 1:] * own).sum(1) for each in found]
