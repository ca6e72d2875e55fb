"""A node's summary of its images: the means and sizes of their clusters, as thumbnails or as features.

Features come from the first layers of a CIFAR-10 classifier that ships with the package: edges, textures and
colours, and roughly where they are. Similar images are closer there than as pixels.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool2d

import dance
from dance.codecs import Codec
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import CODECS
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.gaussians import assign_clusters, k_means
from dance.gan.one_shot.container import File
from dance.gan.one_shot.messages import NONE, Packets, Slot, decode_packet
from dance.gan.scores.classifier import photograph_network

CLUSTERS = 32  # of a node, at most
# The kinds of packets in a summary, a plan and a generator.
CENTRE = "centre"
COUNT = "count"
WEIGHT = "weight"
EXPERT = "expert"
# The minimum number of images per cluster: a mean of few images reveals those images.
MIN_CLUSTER_SIZE = 100
# The most images that k-means sees; all images are then assigned to its clusters.
_MAX_K_MEANS_IMAGES = 4000
_MAX_THUMBNAIL_SIDE = 16
_SMALL_SIDE = 8  # a side of up to this many pixels is not reduced
SIZE = 256  # feature dimensions of an image
CLASS_SIZE = 32  # feature dimensions of its class
# Classes then differ about a quarter as much as images do. Without labels, nodes mix similar classes.
_CLASS_WEIGHT = 7.0
_SIDE = 32  # pixels, of the network's images
_CELLS = 4  # features are average-pooled to so many cells per side
_BATCH_SIZE = 100  # images that stay in cache


class Summary(NamedTuple):
    """A node's message: a row for each cluster; rows without images are zero."""

    centres: Tensor
    """(clusters, d), float32: means of at least `MIN_CLUSTER_SIZE` images each, as thumbnails or features."""
    counts: Tensor
    """(clusters,), float32."""

    def encode(self, codec: Codec) -> Packets:
        return {CENTRE: dance.encode(self.centres, codec), COUNT: dance.encode(self.counts, NONE)}

    @classmethod
    def decode(cls, message: Packets) -> Summary:
        return cls(decode_packet(message[CENTRE]), decode_packet(message[COUNT]))


def get_codec(config: RunConfig, key: str) -> Codec:
    """Returns the codec of "centre" or "model". Nothing is sent before them that "auto" could measure."""
    text = config.codec_of(key)
    return dance.codec(CODECS["experts"][key] if text == "auto" else text)


def read_summary(
    file: File, image_shape: Sequence[int], codec: Codec, *, by_features: bool = False
) -> Packets:
    """Returns the result of `Summary.encode` in a summary, or in a plan, where it follows the weights."""
    numel = SIZE + CLASS_SIZE if by_features else math.prod(thumbnail_shape(image_shape))
    form = {CENTRE: Slot(codec, (CLUSTERS, numel)), COUNT: Slot(NONE, (CLUSTERS,))}
    message = file.read_message(form, first_index=int(file.kind == "plan"))
    if decode_packet(message[COUNT]).min() < 0:
        raise file.make_error("a count of images is negative")
    return message


def read_weights(plan: File) -> Tensor:
    """Returns a plan's sampling weight for each cluster of its node."""
    weights = plan.read_tensor(0, NONE, (CLUSTERS,))
    if weights.min() < 0:
        raise plan.make_error("a weight is negative")
    return weights


def thumbnail_shape(image_shape: Sequence[int]) -> tuple[int, int, int]:
    """Returns the (c, h, w) to which images are reduced: half their size, at most 16 pixels per side."""
    channels, height, width = image_shape
    return channels, _thumbnail_side(height), _thumbnail_side(width)


def _thumbnail_side(pixels: int) -> int:
    if pixels <= _SMALL_SIDE:
        return pixels
    return min(_MAX_THUMBNAIL_SIDE, math.ceil(pixels / 2))


def thumbnails(images: Tensor) -> Tensor:
    """Returns images (n, c, h, w) as rows (n, c * h * w) of their thumbnails."""
    _, height, width = thumbnail_shape(images.shape[1:])
    return adaptive_avg_pool2d(images, (height, width)).flatten(1)


def summarise(rows: Tensor, clusters: int = CLUSTERS, seed: int = 0) -> Summary:
    """Groups rows (n, d), one per image, into at most `clusters`; too few images give zeros.

    All runs and nodes take the same seed, since a summary may be made before its run.
    """
    summary = Summary(torch.zeros(clusters, rows.shape[1]), torch.zeros(clusters))
    num_clusters = min(clusters, len(rows) // MIN_CLUSTER_SIZE)
    if not num_clusters:
        return summary
    generator = torch.Generator().manual_seed(seed)
    subset = rows[torch.randperm(len(rows), generator=generator)[:_MAX_K_MEANS_IMAGES]]
    centres = k_means(subset, num_clusters, generator)
    # No cluster keeps fewer than `MIN_CLUSTER_SIZE` images.
    cluster_ids = assign_clusters(rows, centres, MIN_CLUSTER_SIZE)
    counts = torch.bincount(cluster_ids)
    sums = torch.zeros(len(counts), rows.shape[1]).index_add_(0, cluster_ids, rows)
    summary.centres[: len(counts)] = sums / counts.unsqueeze(1)
    summary.counts[: len(counts)] = counts
    return summary


def image_weights(rows: Tensor, summary: Summary, weights: Tensor) -> Tensor:
    """Returns how often a node samples each of its images, (n,), float64, with mean 1.

    rows, summary: as in `summarise`. weights: the plan's, (clusters,).
    """
    has_images = summary.counts > 0
    if not has_images.any():
        return torch.ones(len(rows), dtype=torch.float64)
    cluster_ids = torch.cdist(rows, summary.centres[has_images]).argmin(1)
    row_weights = weights[has_images].double()[cluster_ids]
    if bool((row_weights == row_weights[0]).all()):
        return torch.ones_like(row_weights)
    return row_weights * (len(row_weights) / row_weights.sum())


@cache
def _load_extractor() -> tuple[nn.Module, Tensor]:
    """Returns the network's first two convolutions, and a random projection of their output."""
    layers = photograph_network().layers[:8]
    layers.to(memory_format=torch.channels_last)  # torch's stub forgets it
    numel = _CELLS**2 * layers(torch.zeros(1, 3, _SIDE, _SIDE)).shape[1]
    projection = torch.randn(numel, SIZE, generator=torch.Generator().manual_seed(0)) / SIZE**0.5
    return layers, projection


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
    layers, projection = _load_extractor()
    rows = []
    for batch in torch.split(images, _BATCH_SIZE):
        batch = F.interpolate(
            batch, size=(_SIDE, _SIDE), mode="bilinear", antialias=True, align_corners=False
        )
        if batch.shape[1] != 3:
            batch = batch.mean(1, keepdim=True).expand(-1, 3, -1, -1)
        activations = layers(batch.contiguous(memory_format=torch.channels_last))
        rows.append(F.adaptive_avg_pool2d(activations, _CELLS).flatten(1) @ projection)
    return torch.cat(rows)
