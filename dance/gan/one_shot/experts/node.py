"""A node of experts: it summarises its images, trains a GAN by the plan, and prepares its generator.

A GAN's samples vary less than real images, even more so with averaged weights. Larger noise compensates, and
costs no message when its scale is folded into the first layer's weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.gan.attached.saving.outside import Progress, load_rank, save_rank
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_generator
from dance.gan.builtin.models.painter import Fit, Generator, painting
from dance.gan.builtin.models.weights import flatten, list_trained, load_weights, read_untrained, read_weights
from dance.gan.builtin.painting import PainterNode
from dance.gan.builtin.step import GNode, build_d_node, build_players, train_round
from dance.gan.common.torch_defaults import seeded
from dance.gan.common.trees import find_tensors
from dance.gan.one_shot.experts.rounding import quantize_delta
from dance.gan.one_shot.experts.summary import (
    EXPERT,
    Summary,
    class_features,
    features,
    get_codec,
    image_weights,
    summarise,
    thumbnails,
)
from dance.gan.one_shot.messages import Packets, encode_fit, encode_packet

_NUM_SAMPLES = 500
# Bisection steps for the scale: 1/32 of its range is below the sampling error of `_NUM_SAMPLES` images.
_BISECTION_STEPS = 5
# The least share of the missing variance that the largest scale must add. Normalization layers undo scaling.
_MIN_GAIN = 0.1


class Expert:
    """One node, in a run over a network or offline, with the generator `g` and the discriminator `d`.

    `weights` are the plan's, for the clusters of `summary`; None without a plan.
    """

    def __init__(self, config: RunConfig, data: NodeData, node: int) -> None:
        self.config = config
        self.node = node
        self.data = data
        self.weights: Tensor | None = None
        self.restart()

    def restart(self) -> None:
        """Starts to train from the initial weights, by the same plan."""
        batch_size = min(self.config.batch_size * self.config.experts.batches, len(self.data))
        self.d = build_d_node(self.config, self.data, self.node, batch_size)
        self.g = GNode(self.config, self.data.shape[1:])
        if self.weights is not None:
            self.follow_plan(self.weights)

    @property
    def rounds_done(self) -> int:
        return self.g.average.rounds

    @property
    def losses(self) -> tuple[float, float]:
        """The last losses of D and G."""
        return float(self.d.d_loss), float(self.d.g_loss)

    def train_round(self) -> None:
        train_round(self.g, self.d, self.rounds_done)

    def is_finite(self) -> bool:
        """A buffer, such as a mask, may hold infinity."""
        networks = (self.g.generator, self.d.discriminator)
        weights = [weight for network in networks for weight in list_trained(network).values()]
        moments = find_tensors([list(node.optimizer.state.values()) for node in (self.g, self.d)])
        if not all(tensor.isfinite().all() for tensor in (*weights, *self.g.average.weights, *moments)):
            return False
        return not any(buffer.isnan().any() for network in networks for buffer in network.buffers())

    def save(self, folder: Path, **objects: object) -> None:
        """Writes a checkpoint as a rank of `gan.attach` would, with further ``objects``."""
        plan = {} if self.weights is None else {**self.summary._asdict(), "weights": self.weights}
        progress = Progress(self.rounds_done, {"g_node": self.g.state_dict(), "plan": plan, **objects})
        players = build_players(self.g, self.d, self.data.shape[1:])
        save_rank(folder, self.node, "data-parallel", players, progress)

    def load(self, folder: Path) -> Mapping[str, Any]:
        """Continues from this node's newest checkpoint, if it has one, and returns the objects of that."""
        progress = load_rank(folder, self.node, build_players(self.g, self.d, self.data.shape[1:]))
        if progress is None:
            return {}
        self.g.load_state_dict(progress.objects["g_node"])
        if plan := progress.objects["plan"]:
            self.summary = Summary(plan["centres"], plan["counts"])
            self.follow_plan(plan["weights"])
        return progress.objects

    @cached_property
    def _embeddings(self) -> Tensor:
        """A row for each image, by which they are clustered."""
        if self.config.experts.plan != "features":
            return thumbnails(self.data.images)
        return torch.cat([features(self.data.images), class_features(self.data)], 1)

    @cached_property
    def summary(self) -> Summary:
        return summarise(self._embeddings)

    @property
    def fitted(self) -> Fit:
        """The Gaussians that a painter needs beside its weights; empty for other networks."""
        return self.d.fit if isinstance(self.d, PainterNode) else {}

    def follow_plan(self, weights: Tensor) -> None:
        """Samples each cluster as often as the plan's weights say."""
        self.weights = weights
        sampling_weights = image_weights(self._embeddings, self.summary, weights)
        self.d.batches = replace(self.d.batches, weights=sampling_weights)
        del self._embeddings  # frees the cached tensor

    def encode_generator(self) -> Packets:
        """Returns the message with its present generator."""
        codec = get_codec(self.config, "model")
        delta = self._make_delta(codec)
        packet = encode_packet(delta, codec, self.config.seed, self.rounds_done, self.node, f"{EXPERT}.{HUB}")
        return {EXPERT: packet, **encode_fit(self.fitted)}

    def _make_delta(self, codec: Codec) -> Tensor:
        """Returns the averaged generator, scaled and rounded, minus the initial weights."""
        config = self.config
        batches = self.d.batches
        net = build_generator(config, self.data.shape[1:], self.g.device)
        initial_theta = read_weights(net)
        load_weights(net, flatten(self.g.average.weights), read_untrained(self.g.generator))
        seed = derive_seed(config.seed, 0, self.node, "noise", "finish")
        paint = painting(net.shape, net, [self.fitted]) if isinstance(net, Generator) else None
        with seeded(seed, self.g.device):
            if config.experts.spread > 1:
                real_variance = variance(self.data.images, batches.weights)
                match_variance(net, config.latent, real_variance, config.experts.spread, seed)
            return quantize_delta(net, initial_theta, codec, config.latent, seed, paint)


def variance(images: Tensor, weights: Tensor | None = None) -> float:
    """Returns the sum over pixels of their variance among images (n, ...), weighted by `weights`, (n,)."""
    rows = images.flatten(1)
    if weights is None:
        shares = torch.full((len(rows),), 1 / len(rows))
    else:
        total_weight = weights.sum()
        shares = (weights / total_weight).float()
    shares = shares.to(rows.device)
    mean = shares @ rows
    return float(shares @ rows.square().sum(1) - mean @ mean)


def match_variance(net: nn.Module, latent: int, target_variance: float, max_scale: float, seed: int) -> float:
    """Scales the noise's weights in place until samples have the target variance, and returns the factor.

    It is between 1 and `max_scale`. Networks without such weights stay as they are.
    """
    rng = torch.Generator().manual_seed(seed)
    noise = torch.randn(_NUM_SAMPLES, latent, generator=rng).to(next(net.parameters()).device)
    layer = _find_noise_layer(net, noise[:2])
    if layer is None:
        return 1.0

    def measure_variance(scale: float) -> float:
        with torch.no_grad():
            return variance(net(noise * scale))

    low = 1.0
    high = max_scale
    min_variance = measure_variance(low)
    max_variance = measure_variance(high)
    scaling_is_useless = max_variance - min_variance <= _MIN_GAIN * (target_variance - min_variance)
    if scaling_is_useless or min_variance >= target_variance:
        return 1.0
    if max_variance > target_variance:
        for _ in range(_BISECTION_STEPS):
            middle = (low + high) / 2
            if measure_variance(middle) < target_variance:
                low = middle
            else:
                high = middle
    with torch.no_grad():
        layer.weight.mul_(high)
    return high


@torch.no_grad()
def _find_noise_layer(module: nn.Module, noise: Tensor) -> nn.Linear | None:
    """Returns the linear layer for which scaling the weights equals scaling the noise, or None."""
    for layer in module.modules():
        if type(layer) is nn.Linear and layer.in_features == noise.shape[1]:
            if not (isinstance(layer.weight, nn.Parameter) and layer.weight.requires_grad):  # it is not sent
                return None
            expected_images = module(2 * noise)
            layer.weight.mul_(2)
            images = module(noise)
            layer.weight.mul_(0.5)
            return layer if torch.allclose(images, expected_images, atol=1e-4) else None
    return None
