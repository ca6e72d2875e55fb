"""Images as a small network sees them: edges, textures and colours, and roughly where they are.

Its first layers learned from the photographs of CIFAR-10 and come with the package. Images of one kind are
nearer to each other there than as pixels.
"""

from __future__ import annotations

from functools import cache
from hashlib import sha256

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.metrics.network import photograph_network
from dance.gan.nodes.parts import NodeData

SIZE, CLASS_SIZE = 256, 32  # numbers that are kept of an image, and of its class
# Classes then differ by about a quarter as much as images do. Without them nodes mix look-alikes.
_CLASS_WEIGHT = 7.0
_SIDE = 32  # pixels, of the network's images
_CELLS = 4  # on a side of an image, in each of which the network's answers are averaged
_TOGETHER = 100  # images that stay in cache


@cache
def _layers() -> tuple[nn.Module, Tensor]:
    """Returns the network's first two convolutions, and the random directions in which they are measured."""
    layers = photograph_network().layers[:8]
    layers.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # torch's stub forgets it
    numel = _CELLS**2 * layers(torch.zeros(1, 3, _SIDE, _SIDE)).shape[1]
    directions = torch.randn(numel, SIZE, generator=torch.Generator().manual_seed(0)) / SIZE**0.5
    return layers, directions


def class_features(data: NodeData) -> Tensor:
    """Returns a row (n, CLASS_SIZE) for the class of each image, far from those of other classes; else zeros.

    It follows from the class's name alone, so that nodes need not number their classes alike.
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
