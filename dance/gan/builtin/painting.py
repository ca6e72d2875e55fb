"""The two nodes of `--model painter`.

A D-Node fits Gaussians to thumbnails of its images, and the generator paints sketches from them. The
discriminator consists of heads over the feature maps of a frozen ResNet. It scores paintings of its own
node's sketches, so it never rejects one for showing content that only other nodes have.

One pass through ResNet serves the losses of both networks.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple, cast

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

import dance
from dance.codecs.packet import derive_seed
from dance.distributed.devices.pcie import upload_tensor
from dance.gan.builtin.d_node import DNode, Inputs, Match
from dance.gan.builtin.data.labels import draw_labels
from dance.gan.builtin.models.build import net_shape
from dance.gan.builtin.models.gaussians import CODECS, MIN_CLUSTER_IMAGES, Gaussians
from dance.gan.builtin.models.gaussians import fit as fit_gaussians
from dance.gan.builtin.models.layers import NetShape
from dance.gan.builtin.models.painter import THUMBNAIL, Fit, Generator, layout, resized
from dance.gan.common.pretrained import resnet18
from dance.gan.common.torch_defaults import rng

_LOG = logging.getLogger("dance.gan")

_SKETCH_LOSS_WEIGHT = 5.0  # for the squared distance between a painting and its sketch
_SKETCH_LOSS_SIDE = 4  # both are pooled to so many cells per side for that distance
_RANGE_LOSS_WEIGHT = 10.0  # for values outside of [-1, 1]
_MIN_RESNET_SIDE = 64  # the shorter side of smaller images is enlarged to so many pixels
_NUM_CALIBRATION_IMAGES = 64  # from which the features' mean and deviation are estimated
_NUM_NOISE_OCTAVES = 6
_NOISE_AMPLITUDE = 0.3
_SHIFT_DIVISOR = 16  # images are shifted by up to their shorter side divided by this
_ALWAYS_KEPT_QUANTILE = 0.75  # images with sampling weights above this quantile always enter the fit
_MAX_CACHE_NBYTES = 1 << 28  # a node's real features are cached if all of them fit
# Without these instructions bfloat16 is slower than float32.
_HAS_FAST_BFLOAT16: bool = getattr(torch.cpu, "_is_avx512_bf16_supported", lambda: False)()


def _mixed_precision() -> torch.autocast:
    # Within the run's own autocast block, a cache would keep the first round's weights.
    return torch.autocast("cpu", torch.bfloat16, enabled=_HAS_FAST_BFLOAT16, cache_enabled=False)


def _sketch(shape: NetShape, node_fit: Fit, noise: Tensor, labels: Sequence[Tensor]) -> Tensor:
    gaussians = Gaussians(layout(shape), [node_fit], shape.classes)
    sketches: Tensor = gaussians(noise.cpu(), *(tensor.cpu() for tensor in labels))
    return sketches.to(noise.device)


def encode_fit(node_fit: Fit) -> dict[str, Tensor]:
    """Returns the bytes of a packet for each tensor."""
    packets = {name: dance.encode(tensor, CODECS[name]) for name, tensor in node_fit.items()}
    return {
        name: torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8)
        for name, packet in packets.items()
    }


def decode_fit(packets: Mapping[str, Tensor], shape: NetShape) -> Fit:
    node_fit = {name: torch.empty(sizes) for name, sizes in layout(shape).shapes.items()}
    for name, tensor in node_fit.items():
        expected = (CODECS[name], tuple(tensor.shape), "float32")
        dance.decode(dance.Packet.from_bytes(packets[name].cpu().numpy().tobytes(), expected), out=tensor)
    return node_fit


class Painting(nn.Module):
    """Maps `PainterNode.draw_inputs` to paintings of that node's sketches. ``fits`` may be filled later.

    A hub joins the nodes' batches. Each gets its own pass, so that BatchNorm has one node's statistics.
    """

    def __init__(self, painter: nn.Module, fits: Mapping[int, Fit]) -> None:
        super().__init__()
        self.painter = cast(Generator, painter)
        self._find_fit = fits.__getitem__  # `attach` would refuse a dict that changes at a site

    def forward(self, noise: Tensor, nodes: Tensor, *labels: Tensor) -> Tensor:
        runs = torch.unique_consecutive(nodes.cpu(), return_counts=True)
        numbers, counts = map(Tensor.tolist, runs)
        batches = zip(*(torch.split(tensor, counts) for tensor in (noise, *labels)), strict=True)
        return torch.cat([self._paint(node, *batch) for node, batch in zip(numbers, batches, strict=True)])

    def _paint(self, node: int, noise: Tensor, *labels: Tensor) -> Tensor:
        sketches = _sketch(self.painter.shape, self._find_fit(node), noise, labels)
        with _mixed_precision():
            images: Tensor = self.painter(noise, sketches, *labels)
        return images


class _FakePass(NamedTuple):
    """Generated images, as the leaf of an autograd graph, and their feature maps."""

    images: Tensor
    features: list[Tensor]


class PainterNode(DNode):
    """Heads over the frozen features of private images, and the Gaussians of these images.

    A real image with index i has two views: 2 i is the image, and 2 i + 1 its mirror image. Each view has a
    fixed random shift, so that its features can be cached.
    """

    _fake_pass: _FakePass | None = None

    @cached_property
    def fit(self) -> Fit:
        """The Gaussians of this node's thumbnails. Images and seed determine them, so they are not saved."""
        config = self.config
        data = self.batches.data
        sketch_layout = layout(net_shape(config, data.shape[1:]))
        thumbnails = resized(data.images, sketch_layout.shape[1:])
        labels = data.labels if config.conditional else None
        weights = self.batches.weights
        if weights is not None:
            # Follow the sampling weights by dropping images, as duplicates would count as distinct images.
            draws = torch.rand(len(thumbnails), generator=rng(config.seed, 0, self.node, "sketch", "data"))
            keep_mask = draws < weights / weights[weights > 0].quantile(_ALWAYS_KEPT_QUANTILE)
            thumbnails = thumbnails[keep_mask]
            if labels is not None:
                labels = labels[keep_mask]
        if labels is not None:
            _warn_of_small_classes(labels)
        seed = derive_seed(config.seed, 0, self.node, "sketch", "fit")
        return fit_gaussians(thumbnails, sketch_layout, seed, labels, mirror=config.mirror)

    def draw_inputs(self, round_index: int, randn: Callable[..., Tensor] = torch.randn) -> Inputs:
        """Returns noise, this node's number for each row, and labels in the shares of its own classes."""
        config = self.config
        noise, *_ = super().draw_inputs(round_index, randn)
        inputs = [torch.full((len(noise),), self.node)]
        if config.conditional:
            counts, labels = self.fit["clusters"].T
            shares = torch.bincount(labels.long(), counts, minlength=config.num_classes).tolist()
            inputs.append(draw_labels(replace(config, label_shares=tuple(shares)), round_index, len(noise)))
        return (noise, *(upload_tensor(tensor, self.device) for tensor in inputs))

    def _compute_own_loss(self, step: int, images: Tensor, inputs: Inputs, match: Match | None) -> Tensor:
        """Returns the sum over the heads. Real images are not matched, since their features are cached."""
        real_features = self._extract_real_features(step)
        if self._fake_pass is None:
            leaf = images.clone().requires_grad_()
            generator = rng(self.config.seed, self._round, self.node, "shift", "image")
            shifts = torch.rand(len(images), 2, generator=generator)
            self._fake_pass = _FakePass(leaf, self._extract_features(leaf, shifts))
        labels = [torch.cat([self.batches.labels(step), fake_labels]) for fake_labels in inputs[2:]]
        pairs = zip(real_features, self._fake_pass.features, strict=True)
        with _mixed_precision():
            heads = self.discriminator([torch.cat([real, fake.detach()]) for real, fake in pairs], *labels)
        size = self.batches.size
        losses = torch.stack([self.loss.discriminator(logits[:size], logits[size:]) for logits in heads])
        self.d_loss = losses.detach().mean()
        return losses.sum()

    def compute_feedback(self, fakes: Tensor, inputs: Inputs) -> Tensor:
        """Adds two losses to those of the heads: for leaving the sketch, and for leaving [-1, 1]."""
        assert self._fake_pass is not None
        images, features = self._fake_pass
        self._fake_pass = None
        noise, _, *labels = inputs
        with _mixed_precision():
            heads = self.discriminator(features, *labels)
        losses = torch.stack([self.loss.generator(logits) for logits in heads])
        self.g_loss = losses.detach().mean()
        sketches = _sketch(net_shape(self.config, fakes.shape[1:]), self.fit, noise, labels)
        cells = [F.adaptive_avg_pool2d(tensor, _SKETCH_LOSS_SIDE) for tensor in (images, sketches)]
        sketch_loss = _SKETCH_LOSS_WEIGHT * F.mse_loss(cells[0], cells[1])
        range_loss = _RANGE_LOSS_WEIGHT * F.relu(images.abs() - 1).mean()
        return torch.autograd.grad(losses.sum() + sketch_loss + range_loss, images)[0].contiguous()

    @torch.no_grad()
    def _extract_real_features(self, global_step: int) -> list[Tensor]:
        """Returns the features of a step's real batch, from the cache if it has all of its views."""
        views = self.batches.select_indices(global_step).cpu() * 2
        if self.config.mirror:
            generator = rng(self.config.seed, global_step, self.node, "m", "data")
            views += torch.randint(2, views.shape, generator=generator)
        view_ids = views.tolist()
        if all(view in self._feature_cache for view in view_ids):
            features_by_view = [self._feature_cache[view] for view in view_ids]
            maps_by_head = zip(*features_by_view, strict=True)
            return [torch.stack(maps).permute(0, 3, 1, 2) for maps in maps_by_head]
        # Always compute a whole batch, as one of another size may round differently after a resume.
        images = self.batches.batch(global_step)
        flip_mask = (views % 2 == 1).view(-1, 1, 1, 1).to(self.device)
        images = torch.where(flip_mask, images.flip(3), images)
        features = self._extract_features(images, self._view_shifts[views])
        self._cache_features(view_ids, features)
        return features

    def _cache_features(self, view_ids: Sequence[int], features: Sequence[Tensor]) -> None:
        """Keeps a batch's features, unless augmentation varies them or those of all views would not fit."""
        nbytes_per_view = sum(maps[0].nbytes for maps in features)
        views_per_image = 2 if self.config.mirror else 1
        total_nbytes = nbytes_per_view * views_per_image * len(self.batches.data)
        if self.config.augment or total_nbytes > _MAX_CACHE_NBYTES:
            return
        for row, view in enumerate(view_ids):
            self._feature_cache[view] = [maps[row].permute(1, 2, 0).clone() for maps in features]

    @cached_property
    def _feature_cache(self) -> dict[int, list[Tensor]]:
        """The features of real images by view, channels last."""
        return {}

    @cached_property
    def _view_shifts(self) -> Tensor:
        """The vertical and the horizontal shift of each view, in [0, 1)."""
        generator = rng(self.config.seed, 0, self.node, "shift", "data")
        return torch.rand(2 * len(self.batches.data), 2, generator=generator)

    def _extract_features(self, images: Tensor, shifts: Tensor) -> list[Tensor]:
        """Augments and shifts images, and returns their standardised feature maps, one tensor per head."""
        images = _shift_images(self._augment(images), shifts)
        features = []
        for maps, (offset, scale) in zip(_compute_feature_maps(images), self._normalizers, strict=True):
            features.append(torch.addcmul(offset, maps, scale))
        return features

    @cached_property
    @torch.no_grad()
    def _normalizers(self) -> list[tuple[Tensor, Tensor]]:
        """The offset and the scale that standardise the channels of each head's feature maps."""
        images = self._draw_calibration_images()
        normalizers = []
        for maps in _compute_feature_maps(images.to(self.device)):
            deviation, mean = torch.std_mean(maps.float(), (0, 2, 3), keepdim=True)
            # The two added terms limit the scale of nearly constant channels.
            scale = 1 / (deviation + 0.1 * maps.float().std() + 1e-3)
            offset = -mean * scale
            normalizers.append((offset.to(maps.dtype), scale.to(maps.dtype)))
        return normalizers

    def _draw_calibration_images(self) -> Tensor:
        """Returns some real images, or, if nodes share their heads, noise that is equal at all nodes."""
        images = self.batches.data.images
        generator = rng(self.config.seed, 0, 0, "standard", "data")
        if self.config.algorithm in ("experts", "standalone"):
            order = torch.randperm(len(images), generator=generator)
            return images[order[:_NUM_CALIBRATION_IMAGES]]
        _, channels, height, width = images.shape
        octaves = []
        for level in range(_NUM_NOISE_OCTAVES):
            noise = torch.randn(_NUM_CALIBRATION_IMAGES, channels, 2**level, 2**level, generator=generator)
            octaves.append(resized(noise, (height, width)))
        return (_NOISE_AMPLITUDE * torch.stack(octaves).sum(0)).tanh()


def _warn_of_small_classes(labels: Tensor) -> None:
    """Warns if some classes have too few images to fit a Gaussian."""
    small_counts = [count for count in torch.bincount(labels).tolist() if 0 < count < MIN_CLUSTER_IMAGES]
    if small_counts:
        _LOG.warning(
            f"warning: a node leaves out {len(small_counts)} of its classes, which have fewer than "
            f"{MIN_CLUSTER_IMAGES} images"
        )


def _shift_images(images: Tensor, shifts: Tensor) -> Tensor:
    """Pads the images by reflection and crops each at the position that `shifts`, (n, 2) in [0, 1), gives."""
    height, width = images.shape[2:]
    padding = min(height, width) // _SHIFT_DIVISOR
    padded_images = F.pad(images, (padding, padding, padding, padding), "reflect")
    corners = (shifts * (2 * padding + 1)).long().tolist()
    crops = []
    for image, (top, left) in zip(padded_images, corners, strict=True):
        crops.append(image[:, top : top + height, left : left + width])
    return torch.stack(crops)


def _compute_feature_maps(images: Tensor) -> list[Tensor]:
    """Returns the heads' inputs: a thumbnail, and the maps of ResNet's stages."""
    thumbnails = resized(images, (THUMBNAIL, THUMBNAIL)).contiguous(memory_format=torch.channels_last)
    shorter_side = min(images.shape[2:])
    if shorter_side < _MIN_RESNET_SIDE:
        size = [math.ceil(side * _MIN_RESNET_SIDE / shorter_side) for side in images.shape[2:]]
        images = resized(images, size)
    dtype = torch.bfloat16 if _HAS_FAST_BFLOAT16 and images.is_cpu else torch.float32
    resnet = resnet18()
    return [thumbnails.to(dtype), *resnet(images.to(dtype))]
