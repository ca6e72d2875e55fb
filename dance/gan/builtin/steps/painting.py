"""The G-Node and the D-Node of `--model painter`.

A D-Node fits Gaussians to thumbnails of its images. The discriminator consists of heads over the feature maps
of a frozen ResNet. It scores paintings of its own node's sketches, so it never rejects one for showing
content that only other nodes have. If the algorithm sends one batch to several D-Nodes (`shares_batches`),
the sketches come from the Gaussians of all nodes.

One pass through ResNet serves the losses of both D and G.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple, cast

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.labels import draw_labels
from dance.gan.builtin.models import NetShape
from dance.gan.builtin.models.build import net_shape
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES, Gaussians, fit
from dance.gan.builtin.models.painter import THUMBNAIL, Fit, Generator, layout, resized
from dance.gan.builtin.models.state import SKETCHES, flatten_fits, unflatten_fits
from dance.gan.builtin.steps.node import DNode, GNode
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
_LOCAL_D_NODE = -1  # the key in `fits` of the discriminator on the same node
# Without these instructions bfloat16 is slower than float32.
_HAS_FAST_BFLOAT16: bool = getattr(torch.cpu, "_is_avx512_bf16_supported", lambda: False)()


def _mixed_precision() -> torch.autocast:
    # Within the run's own autocast block, a cache would keep the first round's weights.
    return torch.autocast("cpu", torch.bfloat16, enabled=_HAS_FAST_BFLOAT16, cache_enabled=False)


def _draw_sketch_labels(
    config: RunConfig, node_fit: Fit | None, round_index: int, batch_size: int
) -> list[Tensor]:
    """Returns the `label_args` of a batch, with the class shares of `node_fit`, or else of the config."""
    if not config.conditional:
        return []
    if node_fit is not None:
        counts, labels = node_fit["clusters"].T
        shares = torch.bincount(labels.long(), counts, minlength=config.num_classes)
        config = replace(config, label_shares=tuple(shares.tolist()))
    return [draw_labels(config, round_index, batch_size)]


class PainterNode(GNode):
    """A painter, and in `fits` the Gaussians of the D-Nodes that it paints for, by their ids."""

    _sketches: Tensor  # the sketches of the last images

    @property
    def _shape(self) -> NetShape:
        return cast(Generator, self.net.module).shape

    @property
    def _all_fits(self) -> list[Fit]:
        return [self.fits[node] for node in sorted(self.fits)]

    def generate_for(self, d_node: DNode, round_index: int) -> Tensor:
        """Returns a batch of paintings for a discriminator on the same node."""
        assert isinstance(d_node, CriticNode)
        self.fits[_LOCAL_D_NODE] = d_node.sketch_fit
        batches = self._paint(round_index, {d_node.node: d_node.sketch_fit})
        return batches[d_node.node]

    def generate(self, round_index: int, keys: Sequence[int]) -> dict[int, Tensor]:
        """Returns a batch of paintings for each key: the id of a D-Node, or the number of a shared batch."""
        if self.config.spec.shares_batches:
            return self._paint(round_index, dict.fromkeys(keys, None))
        return self._paint(round_index, {key: self.fits[key] for key in keys})

    def _paint(self, round_index: int, fits: Mapping[int, Fit | None]) -> dict[int, Tensor]:
        """Paints a batch per key from sketches of its fit. None stands for the fits of all nodes.

        Each batch has its own pass, so that BatchNorm has the statistics of one node's sketches.
        """
        sketch_batches = []
        image_batches = []
        for key, node_fit in fits.items():
            noise = self._draw_noise(round_index, key, self.batch_size)
            label_args = _draw_sketch_labels(self.config, node_fit, round_index, self.batch_size)
            batch_fits = [node_fit] if node_fit else self._all_fits
            gaussians = Gaussians(layout(self._shape), batch_fits, self._shape.classes)
            sketches = gaussians(noise.cpu(), *label_args).to(self.device)
            sketch_batches.append(sketches)
            label_args = [labels.to(self.device) for labels in label_args]
            with _mixed_precision():
                image_batches.append(self.net.module(noise, sketches, *label_args))
        self._round = round_index
        self._keys = list(fits)
        self._output = torch.cat(image_batches)
        self._sketches = torch.cat(sketch_batches)
        return dict(zip(fits, torch.split(self._output.detach(), self.batch_size), strict=True))

    def differentiate(self, feedback: Mapping[int, Tensor], num_images: int) -> None:
        """Sets `net.gradient` from the discriminators' feedback and from the painter's own two losses."""
        images = self._output
        assert images is not None
        self._output = None
        image_grads = torch.cat([feedback[key] for key in self._keys]).to(self.device)
        image_cells = F.adaptive_avg_pool2d(images, _SKETCH_LOSS_SIDE)
        sketch_cells = F.adaptive_avg_pool2d(self._sketches, _SKETCH_LOSS_SIDE)
        sketch_loss = _SKETCH_LOSS_WEIGHT * (image_cells - sketch_cells).square().mean()
        range_loss = _RANGE_LOSS_WEIGHT * F.relu(images.abs() - 1).mean()
        painter_loss = sketch_loss + range_loss
        # The gradient of this term with respect to the images is the averaged feedback.
        adversarial_loss = (images * image_grads).sum() / num_images
        self.net.backward(adversarial_loss + painter_loss)

    def state_dict(self) -> dict[str, Tensor]:
        return super().state_dict() | flatten_fits(SKETCHES, self.fits)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        super().load_state_dict(state)
        self.fits = unflatten_fits(SKETCHES, state)


class _FakePass(NamedTuple):
    """Generated images, as the leaf of an autograd graph, and their feature maps."""

    images: Tensor
    features: list[Tensor]


class CriticNode(DNode):
    """Heads over the frozen features of private images, and the Gaussians of these images.

    A real image with index i has two views: 2 i is the image, and 2 i + 1 its mirror image. Each view has a
    fixed random shift, so that its features can be cached.
    """

    _last_fake_pass: _FakePass | None = None

    @cached_property
    def sketch_fit(self) -> Fit:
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
        return fit(thumbnails, sketch_layout, seed, labels, mirror=config.mirror)

    def differentiate(self, round_index: int, step: int, fakes: Tensor) -> None:
        """Sets `net.gradient` for local step number `step` of the round, from the losses of all heads."""
        if step == 0:
            self._round = round_index
            self._num_augmentations = 0
            self._last_fake_pass = None
        global_step = round_index * self.local_steps + step
        real_features = self._extract_real_features(global_step)
        fake_features = self._forward_fakes(fakes).features
        label_args = [
            torch.cat([self.batches.labels(global_step), fake_labels])
            for fake_labels in self._draw_label_args(len(fakes))
        ]
        features = [
            torch.cat([real_maps, fake_maps.detach()])
            for real_maps, fake_maps in zip(real_features, fake_features, strict=True)
        ]
        with _mixed_precision():
            logits_by_head = self.net.module(features, *label_args)
        num_reals = self.batches.size
        head_losses = [
            self.loss.real(logits[:num_reals]) + self.loss.fake(logits[num_reals:])
            for logits in logits_by_head
        ]
        losses = torch.stack(head_losses)
        self.d_loss = losses.mean().item()
        self.net.backward(losses.sum())

    def feedback(self, images: Tensor) -> Tensor:
        """Returns the gradient of the generator's loss, summed over the heads, at each image."""
        fake_pass = self._forward_fakes(images)
        self._last_fake_pass = None  # The backward pass below frees its graph.
        with _mixed_precision():
            logits_by_head = self.net.module(fake_pass.features, *self._draw_label_args(len(images)))
        losses = torch.stack([self.loss.generator(logits) / logits.shape[1] for logits in logits_by_head])
        self.g_loss = losses.mean().item() / len(images)
        (gradient,) = torch.autograd.grad(losses.sum(), fake_pass.images)
        return gradient.contiguous()

    def _draw_label_args(self, num_images: int, batch_size: int | None = None) -> list[Tensor]:
        """Returns the labels that the painters drew in this round. They repeat for each G-Node."""
        node_fit = None if self.config.spec.shares_batches else self.sketch_fit
        images_per_g_node = num_images if self.fakes_per_g_node is None else self.fakes_per_g_node
        label_args = _draw_sketch_labels(self.config, node_fit, self._round, images_per_g_node)
        return [labels.repeat(num_images // images_per_g_node).to(self.device) for labels in label_args]

    def _forward_fakes(self, fakes: Tensor) -> _FakePass:
        """Extracts the features of generated images, or reuses the last pass if the images are equal."""
        fakes = fakes.to(self.device)
        if self._last_fake_pass is None or not torch.equal(self._last_fake_pass.images, fakes):
            images = fakes.detach().clone().requires_grad_(True)
            generator = rng(self.config.seed, self._round, self.node, "shift", "image")
            shifts = torch.rand(len(images), 2, generator=generator)
            self._last_fake_pass = _FakePass(images, self._extract_features(images, shifts))
        return self._last_fake_pass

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
        total_nbytes = nbytes_per_view * views_per_image * len(self.batches.images)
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
        return torch.rand(2 * len(self.batches.images), 2, generator=generator)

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
        if self.config.spec.own_models or self.config.spec.pooled:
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
