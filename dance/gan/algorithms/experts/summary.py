"""A node's summary of its images: the means and sizes of their clusters, as thumbnails or as features.

Features come from the first layers of a CIFAR-10 classifier that ships with the package: edges, textures and
colours, and roughly where they are. Similar images are closer there than as pixels.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool2d

from dance.gan.metrics.network import photograph_network
from dance.gan.models.gaussians import grouped, k_means
from dance.gan.nodes.node_data import NodeData

CLUSTERS = 32  # of a node, at most
SUMMARY_SEED = 0  # fixed for all runs and nodes: a summary may be made before its run
# A mean of few images reveals those images.
LEAST = 100
# The most images that k-means sees; all images are then assigned to its clusters.
_SOUGHT = 4000
_LARGEST, _WHOLE = 16, 8  # pixels on a side of a thumbnail, and the largest side that is not reduced
SIZE, CLASS_SIZE = 256, 32  # feature dimensions of an image, and of its class
# Classes then differ about a quarter as much as images do. Without labels, nodes mix similar classes.
_CLASS_WEIGHT = 7.0
_SIDE = 32  # pixels, of the network's images
_CELLS = 4  # features are average-pooled to so many cells a side
_TOGETHER = 100  # images that stay in cache


class Summary(NamedTuple):
    """A node's message: a row for each cluster; rows without images are zero."""

    centres: Tensor
    """(clusters, d), float32: means of at least `LEAST` images each, as thumbnails or features."""
    counts: Tensor
    """(clusters,), float32."""


def thumbnail_shape(image_shape: Sequence[int]) -> tuple[int, int, int]:
    """Returns the (c, h, w) to which images are reduced: half their size, at most 16 pixels a side."""
    channels, height, width = image_shape
    return channels, _side(height), _side(width)


def _side(pixels: int) -> int:
    return pixels if pixels <= _WHOLE else min(_LARGEST, -(-pixels // 2))


def thumbnails(images: Tensor) -> Tensor:
    """Returns images (n, c, h, w) as rows (n, c * h * w) of their thumbnails."""
    _, height, width = thumbnail_shape(images.shape[1:])
    return adaptive_avg_pool2d(images, (height, width)).flatten(1)


def summarise(rows: Tensor, clusters: int, seed: int) -> Summary:
    """Groups rows (n, d), one per image, into at most `clusters`; fewer than `LEAST` images give zeros."""
    summary = Summary(torch.zeros(clusters, rows.shape[1]), torch.zeros(clusters))
    wanted = min(clusters, len(rows) // LEAST)
    if not wanted:
        return summary
    generator = torch.Generator().manual_seed(seed)
    sought = rows[torch.randperm(len(rows), generator=generator)[:_SOUGHT]]
    nearest = grouped(rows, k_means(sought, wanted, generator), LEAST)
    counts = torch.bincount(nearest)
    sums = torch.zeros(len(counts), rows.shape[1]).index_add_(0, nearest, rows)
    summary.centres[: len(counts)] = sums / counts.unsqueeze(1)
    summary.counts[: len(counts)] = counts
    return summary


def image_weights(rows: Tensor, summary: Summary, weights: Tensor) -> Tensor:
    """Returns how often a node samples each of its images, (n,), float64, with mean 1.

    rows, summary: as in `summarise`. weights: the plan's, (clusters,).
    """
    known = summary.counts > 0
    if not known.any():
        return torch.ones(len(rows), dtype=torch.float64)
    nearest = torch.cdist(rows, summary.centres[known]).argmin(1)
    chosen = weights[known].double()[nearest]
    if bool((chosen == chosen[0]).all()):
        return torch.ones_like(chosen)
    return chosen * (len(chosen) / chosen.sum())


@cache
def _layers() -> tuple[nn.Module, Tensor]:
    """Returns the network's first two convolutions, and a random projection of their output."""
    layers = photograph_network().layers[:8]
    layers.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # torch's stub forgets it
    numel = _CELLS**2 * layers(torch.zeros(1, 3, _SIDE, _SIDE)).shape[1]
    directions = torch.randn(numel, SIZE, generator=torch.Generator().manual_seed(0)) / SIZE**0.5
    return layers, directions


def class_features(data: NodeData) -> Tensor:
    """Returns a row (n, CLASS_SIZE) for the class of each image, far from those of other classes; else zeros.

    It depends only on the class's name, so that nodes need not number their classes alike.
    """
    if data.labels is None:
        return torch.zeros(len(data), CLASS_SIZE)
    names = data.class_names or [str(number) for number in range(int(data.labels.max()) + 1)]
    digests = [sha256(name.strip().casefold().encode()).digest() for name in names]
    seeds = [int.from_bytes(digest[:8], "little", signed=True) for digest in digests]
    rows = [torch.randn(CLASS_SIZE, generator=torch.Generator().manual_seed(seed)) for seed in seeds]
    return _CLASS_WEIGHT * F.normalize(torch.stack(rows), dim=1)[data.labels]


@torch.no_grad()
def features(images: Tensor) -> Tensor:
    """Returns images (n, c, h, w) in [-1, 1] as rows (n, SIZE)."""
    layers, directions = _layers()
    rows = []
    for part in torch.split(images, _TOGETHER):
        same = F.interpolate(part, size=(_SIDE, _SIDE), mode="bilinear", antialias=True, align_corners=False)
        coloured = same if same.shape[1] == 3 else same.mean(1, keepdim=True).expand(-1, 3, -1, -1)
        seen = layers(coloured.contiguous(memory_format=torch.channels_last))
        rows.append(F.adaptive_avg_pool2d(seen, _CELLS).flatten(1) @ directions)
    return torch.cat(rows)
