"""Gaussians: every node fits a mixture of low-rank Gaussians to its images, and sends it once.

Nothing is trained. The hub samples from the clusters of all nodes, and denoises the samples.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.exchange import Exchange
from dance.errors import DanceError
from dance.gan.algorithms.base import Algorithm, When
from dance.gan.config import RunConfig
from dance.gan.config.simulation import WHOLE
from dance.gan.models.gaussians import BEYOND, CODECS, FOR_A_DIRECTION, LEAST, Gaussians, Layout, fit
from dance.gan.models.torch_defaults import rng
from dance.gan.nodes.network import HUB, content
from dance.gan.nodes.node import prefixed, shown_labels
from dance.gan.nodes.node_data import FOLDERS, NodeData, RunData

MEGABYTES, RANK = 0.248, 11
_MOST_CLASSES = 50  # up to this many, the default size fits a multi-direction cluster per class
_NAMED = {"digits": (1, 8, 8), "mnist": (1, 28, 28), "fashion-mnist": (1, 28, 28)}
_NEAR_GROUND, _GRAIN = 0.2, 0.12  # differences of values in [-1, 1] that count as noise


def layout_of(config: RunConfig, shape: Sequence[int], num_images: int) -> Layout:
    """Returns the layout of a node's message: as large as `megabytes` allow and its images can fill."""
    nbytes, classes = (
        int((config.megabytes or MEGABYTES) * 1e6),
        max(1, config.num_classes * config.conditional),
    )
    layouts = (Layout.within(shape, nbytes, rank) for rank in range(RANK, 0, -1))
    for layout in layouts:
        if layout.clusters >= classes and layout.nbytes <= nbytes:
            filled = num_images // max(LEAST, FOR_A_DIRECTION * layout.rank) + classes
            return replace(layout, clusters=min(layout.clusters, filled))
    needed = replace(layout, clusters=classes).nbytes / 1e6
    raise ValueError(
        f"gaussians: {nbytes / 1e6:g} MB per node hold no cluster for each class of these images; use "
        f"--megabytes {4 * needed:.2g}, or a smaller --image-size"
    )


def shape_for(config: RunConfig, data: RunData | None) -> Sequence[int] | None:
    """Returns the image shape; None if it is unknown, or class or node sizes do not suit Gaussians."""
    if data is None:
        return None if config.partition == FOLDERS else _NAMED.get(config.data)
    if min(map(len, data.parts)) < LEAST:
        return None
    if config.conditional:
        labels = (part.labels for part in data.parts if part.labels is not None)
        counts = torch.stack([each.bincount(minlength=data.num_classes) for each in labels])
        if counts.amax(0).min() < LEAST or counts.amax(1).min() < LEAST or data.num_classes > _MOST_CLASSES:
            return None
    return data.parts[0].shape[1:]


def fitted(config: RunConfig, data: NodeData, node: int) -> dict[str, Tensor]:
    """Returns a node's message. Raises ValueError where it has too few images."""
    layout, seed = layout_of(config, data.shape[1:], len(data)), derive_seed(config.seed, 0, node, "w", "fit")
    return fit(data.images, layout, seed, data.labels if config.conditional else None, mirror=config.mirror)


class Smoothed(Gaussians):
    """Gaussians whose samples have a clean background, and pass a bilateral filter, which keeps edges."""

    def draw(self, noise: Tensor, clusters: Tensor) -> Tensor:
        images, (height, width) = super().draw(noise, clusters), self.shape[1:]
        if min(height, width) == 1:  # points in the plane
            return images
        for side in (-1.0, 1.0):
            plain = ((side * self.means).amax(1) > 1 + BEYOND / 2)[clusters].view(-1, 1, 1, 1)
            images = torch.where(plain & (side * images > 1 - _NEAR_GROUND), side, images)
        wide = F.pad(images, (1, 1, 1, 1), mode="replicate")
        around = torch.stack([wide[..., y : y + height, x : x + width] for y in range(3) for x in range(3)])
        weights = ((around - images).square().mean(2, keepdim=True) / (-2 * _GRAIN**2)).exp()
        return ((weights * around).sum(0) / weights.sum(0)).clamp(-1, 1)


class Hub:
    """Node 0, in a run over a network or offline; `fits` has the message of each node that has sent one."""

    has_raw = False

    def __init__(self, config: RunConfig, shape: Sequence[int]) -> None:
        self.config, self.shape = config, tuple(shape)
        self.classes = config.num_classes * config.conditional
        self.fits: dict[int, dict[str, Tensor]] = defaultdict(dict)

    def check(self, class_names: Sequence[str] = ()) -> None:
        """Raises DanceError if a node's clusters are invalid, or if no node has sent some class."""
        for node, own in self.fits.items():
            counts, labels = own["clusters"].T
            if counts.min() < 0 or not counts.any() or not {*labels.tolist()} <= {0, *range(self.classes)}:
                raise DanceError(f"gaussians: node {node} sent clusters of no images or of unknown classes")
        if missing := sorted({*range(self.classes)} - {*self.module().labels.tolist()}):
            name = class_names[missing[0]] if class_names else missing[0]
            raise DanceError(
                f"gaussians: no node has sent class {name!r}, for which one needs {LEAST} images; add "
                "images, drop --conditional, or use --algorithm ac-gan"
            )

    def module(self, *, raw: bool = False) -> Smoothed:
        fits = [self.fits[node] for node in sorted(self.fits)]
        if not fits:
            raise DanceError("gaussians: no node has sent its clusters; resume the run when one is back")
        rank = max(own["directions"].shape[1] for own in fits)
        return Smoothed(Layout(shape=self.shape, clusters=0, rank=rank), fits, self.classes)

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images from the same noise each time; labels, if any, cycle through 0, 1, ...."""
        module, random = self.module(), rng(self.config.seed, 0, HUB, "noise", "sample")
        given = [torch.randn(num_images, module.noise_size, generator=random)]
        given += [shown_labels(num_images, self.classes)] if self.classes else []
        together = max(1, 100_000 // math.prod(self.shape))  # images that stay in cache
        return torch.cat(
            [module(*part) for part in zip(*(torch.split(x, together) for x in given), strict=True)]
        )

    def state_dict(self) -> dict[str, Tensor]:
        return {k: v for node, own in self.fits.items() for k, v in prefixed(f"fit.{node}.", own).items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        for key in filter(lambda key: key.startswith("fit."), state):
            _, node, name = key.split(".")
            if int(node) <= self.config.d_nodes:
                self.fits[int(node)][name] = state[key]


class SentOnce(Algorithm):
    """Sends the fits to `hub` in the only round, and again after nodes have joined or left."""

    keeps_collected = True

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        super().__init__(config, exchange, parts)
        self.hub, self.sent = Hub(config, self.shape), False
        self.parts = dict(zip(self.network.all_d_ids, parts, strict=True))
        self.layouts = {node: layout_of(config, self.shape, len(part)) for node, part in self.parts.items()}

    @property
    def evaluated(self) -> Hub:
        return self.hub

    def round(self, round_index: int) -> None:
        self.collect(round_index + 1, "end")

    def collect(self, round_index: int, when: When) -> bool:
        network, outbox, expected = self.network, [], []
        if self.sent:
            return True
        for node in network.d_ids:
            for name, shape in self.layouts[node].shapes.items():
                awaited = network.expected(name, [(node, HUB)], shape, 0)
                expected += [replace(each, codec=CODECS[name]) for each in awaited]
            if node in network.local_nodes:
                with network.computing(node, share=WHOLE):
                    own = fitted(self.config, self.parts[node], node)
                outbox += [network.message(name, own[name], node, HUB, 0, codec=CODECS[name]) for name in own]
                network.used[node] |= {name: str(codec) for name, codec in CODECS.items()}
        for message in network.deliver(outbox, expected, reports=False):
            self.hub.fits[message.source][message.kind] = content(message.packet)
        if HUB in network.local_nodes:
            self.hub.check(self.parts[1].class_names)
        self.sent = True
        return True

    def admit(self, nodes: Collection[int]) -> None:
        super().admit(nodes)
        self.sent = False  # an interrupted delivery may have completed at some nodes only

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = super().state(node)
        tensors |= self.hub.state_dict() if node == HUB else {}
        return {**tensors, "sent": torch.tensor([float(self.sent)])}, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        self.sent = bool(tensors["sent"])
        self.hub.load_state_dict(tensors)
