"""Gaussians: every node fits a mixture of low-rank Gaussians to its images, and sends it once.

Nothing is trained. The hub samples from the clusters of all nodes, and denoises the samples.

A node's message has three tensors with a row per cluster: "clusters" (number of images and class), "means"
and "directions" (the principal directions; their number is the rank). A `Layout` gives their sizes.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.errors import DanceError
from dance.gan.builtin.algorithms.base import Algorithm, When
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.models.gaussians import (
    BACKGROUND_OFFSET,
    CODECS,
    IMAGES_PER_DIRECTION,
    MIN_CLUSTER_IMAGES,
    Gaussians,
    Layout,
    fit,
)
from dance.gan.builtin.nodes.labels import cycle_labels
from dance.gan.builtin.nodes.network import HUB, decode_packet
from dance.gan.builtin.nodes.node_data import FOLDERS, NodeData, RunData
from dance.gan.builtin.nodes.state import add_prefix
from dance.gan.common.torch_defaults import rng

MEGABYTES = 0.248  # the default size of a fit
RANK = 11  # the maximum number of directions per cluster
_MAX_CLASSES = 50  # up to this many, the default size fits a multi-direction cluster per class
_DATASET_SHAPES = {"digits": (1, 8, 8), "mnist": (1, 28, 28), "fashion-mnist": (1, 28, 28)}
# Differences of values in [-1, 1] that count as noise: from the background, and between neighbouring pixels.
_BACKGROUND_TOLERANCE = 0.2
_FILTER_STD = 0.12
_SAMPLE_BATCH_NUMEL = 100_000  # a batch of this size stays in the CPU cache


def layout_of(config: RunConfig, shape: Sequence[int], num_images: int) -> Layout:
    """Returns the layout of a node's message: as large as `megabytes` allow and its images can fill."""
    nbytes = int((config.megabytes or MEGABYTES) * 1e6)
    num_classes = max(1, config.num_classes) if config.conditional else 1
    for rank in range(RANK, 0, -1):
        layout = Layout.within(shape, nbytes, rank)
        if layout.clusters >= num_classes and layout.nbytes <= nbytes:
            min_cluster_size = max(MIN_CLUSTER_IMAGES, IMAGES_PER_DIRECTION * layout.rank)
            max_clusters = num_images // min_cluster_size + num_classes
            return replace(layout, clusters=min(layout.clusters, max_clusters))
    min_megabytes = replace(layout, clusters=num_classes).nbytes / 1e6
    raise ValueError(
        f"gaussians: {nbytes / 1e6:g} MB per node hold no cluster for each class of these images; use "
        f"--megabytes {4 * min_megabytes:.2g}, or a smaller --image-size"
    )


def shape_for(config: RunConfig, data: RunData | None) -> Sequence[int] | None:
    """Returns the image shape; None if it is unknown, or class or node sizes do not suit Gaussians."""
    if data is None:
        return None if config.partition == FOLDERS else _DATASET_SHAPES.get(config.data)
    if min(map(len, data.parts)) < MIN_CLUSTER_IMAGES:
        return None
    if config.conditional:
        node_labels = [part.labels for part in data.parts if part.labels is not None]
        counts = torch.stack([labels.bincount(minlength=data.num_classes) for labels in node_labels])
        # A cluster needs enough images of one class at one node.
        has_class_without_cluster = counts.amax(0).min() < MIN_CLUSTER_IMAGES
        has_node_without_cluster = counts.amax(1).min() < MIN_CLUSTER_IMAGES
        if has_class_without_cluster or has_node_without_cluster or data.num_classes > _MAX_CLASSES:
            return None
    return data.parts[0].shape[1:]


def fit_node(config: RunConfig, data: NodeData, node: int) -> dict[str, Tensor]:
    """Returns a node's message. Raises ValueError where it has too few images."""
    layout = layout_of(config, data.shape[1:], len(data))
    seed = derive_seed(config.seed, 0, node, "w", "fit")
    return fit(data.images, layout, seed, data.labels if config.conditional else None, mirror=config.mirror)


class Smoothed(Gaussians):
    """Gaussians whose samples have a clean background, and pass a bilateral filter, which keeps edges."""

    def draw(self, noise: Tensor, clusters: Tensor) -> Tensor:
        images = super().draw(noise, clusters)
        height, width = self.shape[1:]
        if min(height, width) == 1:  # points in the plane
            return images
        for background in (-1.0, 1.0):
            # A black or white background was fitted beyond the range [-1, 1], so the mean reveals it.
            cluster_has_background = (background * self.means).amax(1) > 1 + BACKGROUND_OFFSET / 2
            has_background = cluster_has_background[clusters].view(-1, 1, 1, 1)
            is_near = background * images > 1 - _BACKGROUND_TOLERANCE
            images = torch.where(has_background & is_near, background, images)
        return _bilateral_filter(images, height, width)


def _bilateral_filter(images: Tensor, height: int, width: int) -> Tensor:
    """Averages each pixel over its 3 x 3 neighbourhood, weighted by the similarity of the colours."""
    padded_images = F.pad(images, (1, 1, 1, 1), mode="replicate")
    offsets = product(range(3), range(3))
    neighbours = torch.stack([padded_images[..., y : y + height, x : x + width] for y, x in offsets])
    squared_distances = (neighbours - images).square().mean(2, keepdim=True)
    weights = (squared_distances / (-2 * _FILTER_STD**2)).exp()
    return ((weights * neighbours).sum(0) / weights.sum(0)).clamp(-1, 1)


class Hub:
    """Node 0, in a run over a network or offline; `fits` has the message of each node that has sent one."""

    has_raw = False

    def __init__(self, config: RunConfig, shape: Sequence[int]) -> None:
        self.config = config
        self.shape = tuple(shape)
        self.classes = config.num_classes if config.conditional else 0
        self.fits: dict[int, dict[str, Tensor]] = defaultdict(dict)

    def check(self, class_names: Sequence[str] = ()) -> None:
        """Raises DanceError if a node's clusters are invalid, or if no node has sent some class."""
        valid_labels = {0, *range(self.classes)}  # without classes all labels are 0
        for node, node_fit in self.fits.items():
            counts, labels = node_fit["clusters"].T
            if counts.min() < 0 or not counts.any() or not valid_labels.issuperset(labels.tolist()):
                raise DanceError(f"gaussians: node {node} sent clusters of no images or of unknown classes")
        missing_labels = set(range(self.classes)) - set(self.module().labels.tolist())
        if missing_labels:
            label = min(missing_labels)
            name = class_names[label] if class_names else label
            raise DanceError(
                f"gaussians: no node has sent class {name!r}, for which one needs {MIN_CLUSTER_IMAGES} "
                f"images; add images, drop --conditional, or use --algorithm ac-gan"
            )

    def module(self, *, raw: bool = False) -> Smoothed:
        fits = [self.fits[node] for node in sorted(self.fits)]
        if not fits:
            raise DanceError("gaussians: no node has sent its clusters; resume the run when one is back")
        rank = max(node_fit["directions"].shape[1] for node_fit in fits)
        return Smoothed(Layout(shape=self.shape, clusters=0, rank=rank), fits, self.classes)

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images from the same noise each time; labels, if any, cycle through 0, 1, ...."""
        module = self.module()
        noise_rng = rng(self.config.seed, 0, HUB, "noise", "sample")
        noise = torch.randn(num_images, module.noise_size, generator=noise_rng)
        batch_size = max(1, _SAMPLE_BATCH_NUMEL // math.prod(self.shape))
        inputs = [torch.split(noise, batch_size)]
        if self.classes:
            inputs.append(torch.split(cycle_labels(num_images, self.classes), batch_size))
        return torch.cat([module(*batch) for batch in zip(*inputs, strict=True)])

    def state_dict(self) -> dict[str, Tensor]:
        state: dict[str, Tensor] = {}
        for node, node_fit in self.fits.items():
            state |= add_prefix(f"fit.{node}.", node_fit)
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        for key, tensor in state.items():
            if not key.startswith("fit."):
                continue
            _, node, name = key.split(".")
            if int(node) <= self.config.d_nodes:  # a run may resume with fewer nodes
                self.fits[int(node)][name] = tensor


class SentOnce(Algorithm):
    """Sends the fits to `hub` in the only round, and again after nodes have joined or left."""

    keeps_collected = True

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.hub = Hub(config, self.shape)
        self.has_sent = False
        self.parts = dict(zip(self.network.all_d_ids, parts, strict=True))
        self.layouts = {node: layout_of(config, self.shape, len(part)) for node, part in self.parts.items()}

    @property
    def evaluated_generator(self) -> Hub:
        return self.hub

    def round(self, round_index: int) -> None:
        self.collect(round_index + 1, "end")

    def collect(self, round_index: int, when: When) -> bool:
        """Fits the local nodes' images and sends the fits to the hub, unless that has been done."""
        network = self.network
        outbox = []
        expected = []
        if self.has_sent:
            return True
        for node in network.d_ids:
            for name, shape in self.layouts[node].shapes.items():
                expectations = network.describe_incoming(name, [(node, HUB)], shape, 0)
                expected += [replace(expectation, codec=CODECS[name]) for expectation in expectations]
            if node in network.local_nodes:
                with network.charge_time(node, share=WHOLE):
                    node_fit = fit_node(self.config, self.parts[node], node)
                for name, tensor in node_fit.items():
                    outbox.append(network.message(name, tensor, node, HUB, 0, codec=CODECS[name]))
                network.last_codecs[node] |= {name: str(codec) for name, codec in CODECS.items()}
        for message in network.deliver(outbox, expected, reports=False):
            self.hub.fits[message.source][message.kind] = decode_packet(message.packet)
        if HUB in network.local_nodes:
            self.hub.check(self.parts[1].class_names)
        self.has_sent = True
        return True

    def admit(self, nodes: Collection[int]) -> None:
        super().admit(nodes)
        self.has_sent = False  # an interrupted delivery may have completed at some nodes only

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = super().state(node)
        if node == HUB:
            tensors |= self.hub.state_dict()
        tensors["sent"] = torch.tensor([float(self.has_sent)])
        return tensors, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.has_sent = bool(tensors["sent"])
        self.hub.load_state_dict(tensors)
