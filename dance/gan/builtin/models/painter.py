"""The networks of `--model painter`: Gaussians draw a sketch, and a small convolutional network paints it.

Each node fits the Gaussians to its own images. The painter (`Generator`) enlarges a sketch and adds detail.
The discriminator is a small head on each feature map of a frozen ResNet-18 (Sauer et al. 2021, Projected
GANs). `dance.gan.builtin.painting` trains them.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.builtin.config.settings import PAINTER_SIDES
from dance.gan.builtin.models.from_noise import by_expert
from dance.gan.builtin.models.gaussians import Gaussians, Layout
from dance.gan.builtin.models.layers import NetShape, one_hot
from dance.gan.common.filters import blur

Fit = Mapping[str, Tensor]  # the Gaussians of one node, as `gaussians.fit` returns them

THUMBNAIL = 16  # pixels on a side of the image that the first head sees
# The limits of the Gaussians: elements per sketch, bytes per node, and directions per cluster.
_SKETCH_NUMEL = 1024
_SKETCH_NBYTES = 90_000
_SKETCH_RANK = 5
# The channels and residual blocks of the generator's levels, at 1/16, 1/8, 1/4 and 1/2 of the image's side.
_WIDTHS = (64, 64, 48, 32)
_DEPTHS = (1, 3, 3, 1)
_FIRST_NOISE_CHANNELS = 16
_PATCH_SIDE = 4  # each position of the first level sees a square of this many pixels of the sketch per side
_CELL_SIDE = 2  # each position of the last level paints a square of this many pixels per side
# Listed here so that a node without a discriminator need not load ResNet-18.
_RESNET_CHANNELS = (64, 128, 256)
_HEAD_CHANNELS = 64
_THUMBNAIL_HEAD_CHANNELS = (32, 32)
_GRAM_SQUARINGS = 5
_CALIBRATION_SAMPLES = 96  # from which BatchNorm's statistics are computed for evaluation
_PROJECTION_SEED = 0x5EED


def layout(shape: NetShape) -> Layout:
    """Returns the size of one node's sketches: images are halved until they have few enough values."""
    channels, height, width = shape.image
    while channels * height * width > _SKETCH_NUMEL:
        height = math.ceil(height / 2)
        width = math.ceil(width / 2)
    budget = Layout.within((channels, height, width), _SKETCH_NBYTES, _SKETCH_RANK)
    num_clusters = max(budget.clusters, shape.classes)  # every class needs one
    return Layout(shape=budget.shape, clusters=num_clusters, rank=budget.rank)


def resized(images: Tensor, size: Sequence[int]) -> Tensor:
    """Returns images (n, c, h, w) at another (height, width), without aliasing."""
    shrinks = size[0] < images.shape[2]
    output: Tensor = F.interpolate(images, tuple(size), mode="area" if shrinks else "bilinear")
    return output


def _to_channels_last(maps: Tensor) -> Tensor:
    """Returns maps in channels_last format, in which convolutions are fastest."""
    return maps.contiguous(memory_format=torch.channels_last)


def _convolution(in_channels: int, out_channels: int, kernel_size: int = 3) -> nn.Conv2d:
    return nn.Conv2d(in_channels, out_channels, kernel_size, padding=kernel_size // 2, bias=False)


def _norm_and_activation(width: int) -> tuple[nn.Module, nn.Module]:
    # Training keeps no running statistics; `_copy_and_calibrate` measures them for evaluation.
    return nn.BatchNorm2d(width, track_running_stats=False), nn.SiLU()


class _Residual(nn.Module):
    """A pre-activation residual block (He et al. 2016) of one convolution."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.change = nn.Sequential(*_norm_and_activation(width), _convolution(width, width))

    def forward(self, maps: Tensor) -> Tensor:
        return torch.add(maps, self.change(maps))


class Generator(nn.Module):
    """Maps noise (n, latent), sketches (n, c, y, x) and optional labels to unclipped images (n, c, h, w).

    Each level doubles the size and gets a hint: the resized sketch and a channel of noise. The noise of all
    levels is a fixed projection of the input noise. The network is deep and narrow, because with one wide
    layer per level it paints textures where the sketch has no shapes.
    """

    projection: Tensor

    def __init__(self, shape: NetShape) -> None:
        super().__init__()
        channels, height, width = shape.image
        sides = PAINTER_SIDES
        if shape.image[0] not in (1, 3) or any(side not in sides for side in shape.image[1:]):
            raise ValueError(
                f"model painter: takes grey or colour images of {sides[0]} to {sides[-1]} pixels per side, "
                f"got {width} x {height} with {channels} channels; add --image-size 64, or use --model dcgan"
            )
        self.shape = shape
        # The (height, width) of each level, and the elements of noise that it takes.
        divisors = [2**halvings for halvings in range(len(_WIDTHS), 0, -1)]
        self.sizes = [(math.ceil(height / divisor), math.ceil(width / divisor)) for divisor in divisors]
        self.numels = [math.prod(size) for size in self.sizes]
        self.numels[0] *= _FIRST_NOISE_CHANNELS

        rng = torch.Generator().manual_seed(_PROJECTION_SEED)
        projection = torch.randn(shape.latent, sum(self.numels), generator=rng)
        self.register_buffer("projection", F.normalize(projection, dim=0), persistent=False)

        in_channels = _PATCH_SIDE**2 * channels + _FIRST_NOISE_CHANNELS + shape.classes
        self.first = nn.Sequential(_convolution(in_channels, _WIDTHS[0]), *_norm_and_activation(_WIDTHS[0]))
        self.narrowings = nn.ModuleList(
            _convolution(in_width, out_width, 1) for in_width, out_width in pairwise(_WIDTHS)
        )
        self.hints = nn.ModuleList(_convolution(channels + 1, level_width) for level_width in _WIDTHS[1:])
        self.blocks = nn.ModuleList()
        for level_width, depth in zip(_WIDTHS, _DEPTHS, strict=True):
            residual_blocks = [_Residual(level_width) for _ in range(depth)]
            self.blocks.append(nn.Sequential(*residual_blocks))
        self.before_last = nn.Sequential(*_norm_and_activation(_WIDTHS[-1]))
        self.last = nn.Conv2d(_WIDTHS[-1], _CELL_SIDE**2 * channels, 3, padding=1)
        with torch.no_grad():  # the pixels of a cell begin equal, and close to the sketch
            shared_weight = self.last.weight[:channels].repeat_interleave(_CELL_SIDE**2, 0)
            self.last.weight.copy_(0.3 * shared_weight)
            self.last.get_parameter("bias").zero_()

    def forward(self, noise: Tensor, sketches: Tensor, labels: Tensor | None = None) -> Tensor:
        noise_by_level = torch.split(noise @ self.projection, self.numels, 1)
        maps = self.first(self._assemble_input(noise_by_level[0], sketches, labels))
        maps = self.blocks[0](maps)
        for level in range(1, len(self.sizes)):
            size = self.sizes[level]
            sketch_maps = 2 * resized(sketches, size)
            noise_map = torch.unflatten(noise_by_level[level], 1, (1, *size))
            hint = _to_channels_last(torch.cat([sketch_maps, noise_map], 1))
            maps = resized(self.narrowings[level - 1](maps), size)
            maps = maps + self.hints[level - 1](hint)
            maps = self.blocks[level](maps)

        cells = self.last(self.before_last(maps)).float()
        detail = blur(F.pixel_shuffle(cells, _CELL_SIDE))
        _, height, width = self.shape.image
        detail = detail[:, :, :height, :width]
        if sketches.shape[2] == height:
            # A sketch of full size shows where the black or white background is. Detail fades out there.
            detail = detail * (2 - 2 * sketches.abs()).clamp(max=1)
        return (detail + resized(sketches, (height, width))).contiguous()

    def _assemble_input(self, noise: Tensor, sketches: Tensor, labels: Tensor | None) -> Tensor:
        """Returns the input maps of the first level: patches of the sketch, noise, and one-hot labels."""
        rows, columns = self.sizes[0]
        sketches = resized(sketches, (_PATCH_SIDE * rows, _PATCH_SIDE * columns))
        patches = F.pixel_unshuffle(sketches, _PATCH_SIDE)
        noise_maps = 0.5 * torch.unflatten(noise, 1, (_FIRST_NOISE_CHANNELS, rows, columns))
        inputs = [patches, noise_maps]
        if labels is not None:
            label_maps = one_hot(labels, self.shape.classes)[:, :, None, None]
            inputs.append(label_maps.expand(-1, -1, rows, columns))
        return _to_channels_last(torch.cat(inputs, 1))


class Sketched(nn.Module):
    """Sketches and paints: maps noise (n, latent) and optional labels to images (n, c, h, w) in [-1, 1].

    Args:
        shape: The sizes that the painters were built for.
        painters: One for all fits, or one per fit.
        fits: The Gaussians of each node.
        shares: Each node's share of the samples; by default proportional to its number of images.
    """

    def __init__(
        self,
        shape: NetShape,
        painters: Sequence[nn.Module],
        fits: Sequence[Fit],
        shares: Sequence[float] = (),
    ) -> None:
        super().__init__()
        fits = list(fits)
        for index, share in enumerate(shares):
            fits[index] = _reweight(fits[index], share)
        self.gaussians = Gaussians(layout(shape), fits, shape.classes)
        self.painters = nn.ModuleList()
        if len(painters) == 1:
            self.painters.append(_copy_and_calibrate(shape, painters[0], fits))
        else:
            for painter, fit in zip(painters, fits, strict=True):
                self.painters.append(_copy_and_calibrate(shape, painter, [fit]))

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        clusters = self.gaussians.choose(noise, labels)
        sketches = self.gaussians.draw(noise, clusters)
        inputs = [noise, sketches]
        if labels is not None:
            inputs.append(labels)
        # A sketch goes to the painter of the node that fitted its cluster, or to the only painter.
        painter_ids = self.gaussians.owners[clusters].clamp(max=len(self.painters) - 1)
        return by_expert(self.painters, painter_ids, *inputs).clamp(-1, 1)


def _reweight(fit: Fit, share: float) -> Fit:
    """Returns the fit with the image counts of its clusters scaled so that they sum to `share`."""
    counts, labels = fit["clusters"].unbind(1)
    weights = counts * share / counts.sum()
    return {**fit, "clusters": torch.stack([weights, labels], 1)}


def painting(shape: NetShape, painter: nn.Module, fits: Sequence[Fit]) -> Callable[[Tensor], Tensor]:
    """Returns a function that samples sketches of any class from `fits` for its noise, and paints them."""
    gaussians = Gaussians(layout(shape), fits)

    def paint(noise: Tensor) -> Tensor:
        gaussians.to(noise.device)
        clusters = gaussians.choose(noise)
        labels = gaussians.labels[clusters] if shape.classes else None
        images: Tensor = painter(noise, gaussians.draw(noise, clusters), labels)
        return images

    return paint


@torch.no_grad()
def _copy_and_calibrate(shape: NetShape, painter: nn.Module, fits: Sequence[Fit]) -> nn.Module:
    """Returns a copy on the CPU whose BatchNorm has the statistics of its paintings of these sketches.

    They can be recomputed from the weights, so nodes need not send, average or save them.
    """
    painter = copy.deepcopy(painter).cpu()
    for layer in painter.modules():
        if isinstance(layer, nn.BatchNorm2d):
            layer.track_running_stats = True
            layer.momentum = 1.0  # the next batch replaces the statistics
            layer.running_mean = torch.zeros(layer.num_features)
            layer.running_var = torch.ones(layer.num_features)
            layer.num_batches_tracked = torch.tensor(0)
    noise = torch.randn(_CALIBRATION_SAMPLES, shape.latent, generator=torch.Generator().manual_seed(0))
    painter.train()
    paint = painting(shape, painter, fits)
    paint(noise)
    return painter.eval()


class _Spectral(nn.Conv2d):
    """A convolution with spectral normalization, by repeated squaring of the weight's small Gram matrix."""

    def forward(self, input: Tensor) -> Tensor:
        matrix = self.weight.flatten(1)
        with torch.autocast("cpu", enabled=False):
            power = matrix.detach() @ matrix.detach().mT
            for _ in range(_GRAM_SQUARINGS):
                power = torch.matrix_power(power / power.trace().clamp_min(1e-20), 2)
            # All columns of a high power point along the first singular vector.
            singular_vector = F.normalize(power.sum(1), dim=0)
            singular_value = (singular_vector @ matrix).norm().clamp_min(1e-12)
        weight = self.weight * singular_value.reciprocal()
        return F.conv2d(input, weight, self.bias, self.stride, self.padding)


def _build_head(widths: Sequence[int], num_classes: int, *, halve: bool) -> nn.Sequential:
    """Returns convolutions through `widths` channels, which end in a logit and one more channel per class."""
    head = nn.Sequential()
    for in_channels, out_channels in pairwise(widths):
        if halve:
            head.append(_Spectral(in_channels, out_channels, 4, stride=2, padding=1))
        else:
            head.append(_Spectral(in_channels, out_channels, 3, padding=1))
        head.append(nn.LeakyReLU(0.2))
    head.append(_Spectral(widths[-1], 1 + num_classes, 1))
    return head


class Discriminator(nn.Module):
    """Maps a thumbnail, ResNet's feature maps and optional labels (n,) to logits (n, positions) per map."""

    def __init__(self, shape: NetShape) -> None:
        super().__init__()
        self.classes = shape.classes
        self.heads = nn.ModuleList()
        # The heads of the two large inputs, the thumbnail and ResNet's first stage, halve their size.
        self.heads.append(_build_head((shape.image[0], *_THUMBNAIL_HEAD_CHANNELS), shape.classes, halve=True))
        for stage, channels in enumerate(_RESNET_CHANNELS):
            self.heads.append(_build_head((channels, _HEAD_CHANNELS), shape.classes, halve=stage == 0))

    def forward(self, maps: Sequence[Tensor], labels: Tensor | None = None) -> list[Tensor]:
        outputs = [head(features).float().flatten(2) for head, features in zip(self.heads, maps, strict=True)]
        if labels is None:
            return [output[:, 0] for output in outputs]
        # A projection discriminator adds the channel of the image's class to the logit in channel 0.
        class_mask = one_hot(labels, self.classes).unsqueeze(2)
        return [output[:, 0] + (output[:, 1:] * class_mask).sum(1) for output in outputs]
