"""A node of experts: it summarises its images, trains a GAN by the plan, and prepares its generator.

A GAN's samples vary less than real images, even more so with averaged weights. Larger noise compensates, and
costs no message when its scale is folded into the first layer's weights.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property

import torch
from torch import Tensor, nn

from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.gan.algorithms.experts.rounding import rounded
from dance.gan.algorithms.experts.summary import (
    CLUSTERS,
    SUMMARY_SEED,
    Summary,
    class_features,
    features,
    image_weights,
    summarise,
    thumbnails,
)
from dance.gan.config import RunConfig
from dance.gan.models import FlatModule
from dance.gan.models.painter import Fit, Generator, painting
from dance.gan.models.torch_defaults import seeded
from dance.gan.nodes.network import HUB
from dance.gan.nodes.node import Batches, build_discriminator, build_generator
from dance.gan.nodes.node_data import NodeData
from dance.gan.nodes.painting import CriticNode

_IMAGES = 500
# Bisection steps for the scale: 1/32 of its range is below the sampling error of `_IMAGES` images.
_STEPS = 5
# The least share of the missing variance that the largest scale must add. Normalization layers undo scaling.
_HELPS = 0.1


class Expert:
    """One node, in a run over a network or offline.

    trained: the rounds completed; None before the first. weights: the plan's, for the clusters of `summary`.
    """

    def __init__(self, config: RunConfig, images: NodeData | Tensor, node: int) -> None:
        self.config, self.node = config, node
        self.data = images if isinstance(images, NodeData) else NodeData(images=images)
        own = replace(config, batch_size=min(config.batch_size * config.experts.batches, len(images)))
        batches = Batches(images=self.data, size=own.batch_size, seed=config.seed, node=node)
        self.d = build_discriminator(own, own.choose_d_optimizer(), batches)
        self.g = build_generator(own, self.data.shape[1:], node - 1)
        self.trained: int | None = None
        self.weights: Tensor | None = None

    @cached_property
    def _rows(self) -> Tensor:
        """A row for each image, by which they are clustered."""
        if self.config.experts.plan != "features":
            return thumbnails(self.data.images)
        return torch.cat([features(self.data.images), class_features(self.data)], 1)

    @cached_property
    def summary(self) -> Summary:
        return summarise(self._rows, CLUSTERS, SUMMARY_SEED)

    @property
    def fitted(self) -> Fit:
        """The Gaussians that a painter needs beside its weights; empty for other networks."""
        return self.d.fitted if isinstance(self.d, CriticNode) else {}

    def follow(self, weights: Tensor) -> None:
        """Samples each cluster as often as the plan's weights say."""
        self.weights = weights
        self.d.batches = replace(self.d.batches, weights=image_weights(self._rows, self.summary, weights))
        del self._rows

    def change(self, codec: Codec) -> Tensor:
        """Returns the message: the averaged generator, scaled and rounded, minus the initial weights."""
        config, batches = self.config, self.d.batches
        net = build_generator(config, self.data.shape[1:], HUB).net
        first = net.theta.clone()
        net.load(self.g.ema.average, self.g.net.state())
        module, seed = net.module, derive_seed(config.seed, 0, self.node, "noise", "finish")
        paint = painting(module.shape, module, [self.fitted]) if isinstance(module, Generator) else None
        with seeded(seed, net.theta.device):
            if config.experts.spread > 1:
                wanted = variance(self.data.images, batches.weights)
                spread_out(net, config.latent, wanted, config.experts.spread, seed)
            return rounded(net, first, codec, config.latent, seed, paint)


def variance(images: Tensor, weights: Tensor | None = None) -> float:
    """Returns the sum over pixels of their variance among images (n, ...), weighted by `weights`, (n,)."""
    rows = images.flatten(1)
    shares = torch.full((len(rows),), 1 / len(rows)) if weights is None else (weights / weights.sum()).float()
    shares = shares.to(rows.device)
    mean = shares @ rows
    return float(shares @ rows.square().sum(1) - mean @ mean)


def spread_out(net: FlatModule, latent: int, wanted: float, most: float, seed: int) -> float:
    """Scales the noise's weights in place until samples have the `wanted` variance. Returns the factor.

    It is between 1 and `most`. Networks without such weights stay as they are.
    """
    noise = torch.randn(_IMAGES, latent, generator=torch.Generator().manual_seed(seed)).to(net.theta.device)
    layer = _layer_of_noise(net.module, noise[:2])
    if layer is None:
        return 1.0

    def varies(scale: float) -> float:
        with torch.no_grad():
            return variance(net.module(noise * scale))

    low, high = 1.0, most
    least, largest = varies(low), varies(high)
    if largest - least <= _HELPS * (wanted - least) or least >= wanted:
        return 1.0
    if largest > wanted:
        for _ in range(_STEPS):
            middle = (low + high) / 2
            low, high = (middle, high) if varies(middle) < wanted else (low, middle)
    with torch.no_grad():
        layer.weight.mul_(high)
    return high


@torch.no_grad()
def _layer_of_noise(module: nn.Module, noise: Tensor) -> nn.Linear | None:
    """Returns the linear layer for which scaling the weights equals scaling the noise, or None."""
    for layer in module.modules():
        if type(layer) is nn.Linear and layer.in_features == noise.shape[1]:
            if not (isinstance(layer.weight, nn.Parameter) and layer.weight.requires_grad):  # it is not sent
                return None
            expected = module(2 * noise)
            layer.weight.mul_(2)
            found = module(noise)
            layer.weight.mul_(0.5)
            return layer if torch.allclose(found, expected, atol=1e-4) else None
    return None
