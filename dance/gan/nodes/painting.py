"""The G-Node and the D-Node of `--model painter`: their losses and their steps.

A D-Node fits Gaussians to its thumbnails. It scores paintings of its own sketches, so it never rejects one
for showing content that only other nodes have. One pass through ResNet serves the losses of both D and G.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import cast

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.gan.config import RunConfig
from dance.gan.models import NetShape
from dance.gan.models.build import net_shape
from dance.gan.models.gaussians import LEAST, Gaussians, fit
from dance.gan.models.painter import THUMBNAIL, Fit, Generator, Sketched, layout, resized
from dance.gan.models.pretrained import resnet18
from dance.gan.models.torch_defaults import rng
from dance.gan.nodes.node import DNode, GNode, drawn_labels, fits_in, fits_state

_LOG = logging.getLogger("dance.gan")

_ANCHOR, _CELLS = 5.0, 4  # weight of the squared distance to the sketch, over so many cells a side
_OUTSIDE = 10.0  # weight of the penalty on values outside of [-1, 1]
_SEEN = 64  # pixels, to which the shorter side of smaller images is enlarged for ResNet
_MEASURED = 64  # images from which the features' mean and deviation are estimated
_KEPT_NBYTES = 1 << 28  # a node's real features are cached if all of them fit in so many bytes
_BFLOAT16: bool = getattr(torch.cpu, "_is_avx512_bf16_supported", bool)()  # elsewhere it is slower
_OWN = -1  # in place of a node's id: the discriminator on the same node


def _mixed_precision() -> torch.autocast:
    # Within the run's own autocast block, a cache would keep the first round's weights.
    return torch.autocast("cpu", torch.bfloat16, enabled=_BFLOAT16, cache_enabled=False)


def _labels_of(config: RunConfig, fitted: Fit | None, round_index: int, batch: int) -> list[Tensor]:
    """Returns the labels of a batch of paintings: by the classes in a node's sketches, or as configured."""
    if not config.conditional:
        return []
    if fitted is not None:
        counts, labels = fitted["clusters"].T
        shares = torch.bincount(labels.long(), counts, minlength=config.num_classes)
        config = replace(config, label_shares=tuple(shares.tolist()))
    return [drawn_labels(config, round_index, batch)]


class PainterNode(GNode):
    """A painter, and in `fits` the Gaussians of the D-Nodes that it paints for, by their ids."""

    at_once = 100
    _drawn: Tensor  # the sketches of the last images

    @property
    def _shape(self) -> NetShape:
        return cast(Generator, self.net.module).shape

    @property
    def _all(self) -> list[Fit]:
        return [self.fits[node] for node in sorted(self.fits)]

    def generate_for(self, d: DNode, round_index: int) -> Tensor:
        assert isinstance(d, CriticNode)
        self.fits[_OWN] = d.fitted
        return self._paint(round_index, {d.node: d.fitted})[d.node]

    def generate(self, round_index: int, keys: Sequence[int]) -> dict[int, Tensor]:
        shared = self.config.spec.shares_batches
        return self._paint(round_index, {key: None if shared else self.fits[key] for key in keys})

    def _paint(self, round_index: int, fits: Mapping[int, Fit | None]) -> dict[int, Tensor]:
        """Paints each batch by itself, so that BatchNorm has the statistics of one node's sketches."""
        sketches, images = [], []
        for key, fitted in fits.items():
            noise = self._noise(round_index, key, self.batch_size)
            labels = _labels_of(self.config, fitted, round_index, self.batch_size)
            gaussians = Gaussians(layout(self._shape), [fitted] if fitted else self._all, self._shape.classes)
            sketches.append(gaussians(noise.cpu(), *labels).to(self.device))
            with _mixed_precision():
                images.append(
                    self.net.module(noise, sketches[-1], *(each.to(self.device) for each in labels))
                )
        self._round, self._keys = round_index, list(fits)
        self._output, self._drawn = torch.cat(images), torch.cat(sketches)
        return dict(zip(fits, torch.split(self._output.detach(), self.batch_size), strict=True))

    def differentiate(self, feedback: Mapping[int, Tensor], num_images: int) -> None:
        """Adds the painter's own losses to those of the discriminators."""
        images, self._output = self._output, None
        assert images is not None
        slopes = torch.cat([feedback[key] for key in self._keys]).to(self.device)
        cells = [F.adaptive_avg_pool2d(each, _CELLS) for each in (images, self._drawn)]
        own = _ANCHOR * (cells[0] - cells[1]).square().mean() + _OUTSIDE * F.relu(images.abs() - 1).mean()
        self.net.backward((images * slopes).sum() / num_images + own)

    def network(self) -> nn.Module:
        count = 1 if self.config.spec.shares_batches else len(self.fits)
        return Sketched(self._shape, [self.net.module] * count, self._all).to(self.device)

    def state_dict(self) -> dict[str, Tensor]:
        return super().state_dict() | fits_state(self.fits)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        super().load_state_dict(state)
        self.fits = fits_in(state)


class CriticNode(DNode):
    """Heads over the frozen features of private images, and the Gaussians of these images."""

    # The last generated images, as leaves of the graph that leads to their features.
    _passed: tuple[Tensor, list[Tensor]] | None = None

    @cached_property
    def fitted(self) -> Fit:
        """The Gaussians of this node's thumbnails. Images and seed determine them, so they are not saved."""
        config, batches = self.config, self.batches
        size = layout(net_shape(config, batches.data.shape[1:]))
        thumbnails = resized(batches.data.images, size.shape[1:])
        labels = batches.data.labels if config.conditional else None
        if batches.weights is not None:  # subsample by the plan; duplicates would count as distinct images
            chance = torch.rand(len(thumbnails), generator=rng(config.seed, 0, self.node, "sketch", "data"))
            chosen = chance < batches.weights / batches.weights[batches.weights > 0].quantile(0.75)
            thumbnails, labels = thumbnails[chosen], None if labels is None else labels[chosen]
        if labels is not None and (few := sum(0 < n < LEAST for n in torch.bincount(labels).tolist())):
            _LOG.warning(
                f"warning: a node leaves out {few} of its classes, which have fewer than {LEAST} images"
            )
        seed = derive_seed(config.seed, 0, self.node, "sketch", "fit")
        return fit(thumbnails, size, seed, labels, mirror=config.mirror)

    def differentiate(self, round_index: int, step: int, fakes: Tensor) -> None:
        if step == 0:
            self._round, self._changes, self._passed = round_index, 0, None
        number = round_index * self.local_steps + step
        reals, (_, drawn) = self._real_features(number), self._features_of(fakes)
        labels = [torch.cat([self.batches.labels(number), each]) for each in self._labels(len(fakes))]
        both = [torch.cat([real, fake.detach()]) for real, fake in zip(reals, drawn, strict=True)]
        count = self.batches.size
        with _mixed_precision():
            logits = self.net.module(both, *labels)
        loss = torch.stack([self.loss.real(each[:count]) + self.loss.fake(each[count:]) for each in logits])
        self.d_loss = loss.mean().item()
        self.net.backward(loss.sum())

    def feedback(self, images: Tensor) -> Tensor:
        (points, drawn), self._passed = self._features_of(images), None
        with _mixed_precision():
            logits = self.net.module(drawn, *self._labels(len(images)))
        loss = torch.stack([self.loss.generator(each) / each.shape[1] for each in logits])
        self.g_loss = loss.mean().item() / len(images)
        return torch.autograd.grad(loss.sum(), points)[0].contiguous()

    def _labels(self, num_images: int, batch: int | None = None) -> list[Tensor]:
        fitted, batch = (
            None if self.config.spec.shares_batches else self.fitted,
            self.fakes_of_one or num_images,
        )
        labels = _labels_of(self.config, fitted, self._round, batch)
        return [each.repeat(num_images // batch).to(self.device) for each in labels]

    def _features_of(self, fakes: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Returns generated images as a leaf and their features; cached while the images are equal."""
        fakes = fakes.to(self.device)
        if self._passed is None or not torch.equal(self._passed[0], fakes):
            points = fakes.detach().clone().requires_grad_(True)
            random = rng(self.config.seed, self._round, self.node, "shift", "image")
            self._passed = points, self._features(points, torch.rand(len(points), 2, generator=random))
        return self._passed

    @torch.no_grad()
    def _real_features(self, number: int) -> list[Tensor]:
        """Returns the features of a batch. Each view (an image or its mirror image) has a fixed shift."""
        views = self.batches.chosen(number).cpu() * 2
        if self.config.mirror:
            views += torch.randint(
                2, views.shape, generator=rng(self.config.seed, number, self.node, "m", "data")
            )
        kept, keys = self._kept, views.tolist()
        if all(key in kept for key in keys):
            maps = zip(*(kept[key] for key in keys), strict=True)
            return [torch.stack(each).permute(0, 3, 1, 2) for each in maps]
        # Always a whole batch, as one of another size may round differently after a resume.
        images = self.batches.batch(number)
        images = torch.where((views % 2 == 1).view(-1, 1, 1, 1).to(self.device), images.flip(3), images)
        found = self._features(images, self._shifts[views])
        nbytes = sum(each[0].nbytes for each in found) * len(self.batches.images) * (1 + self.config.mirror)
        if nbytes <= _KEPT_NBYTES and not self.config.augment:
            for place, key in enumerate(keys):
                kept[key] = [each[place].permute(1, 2, 0).clone() for each in found]
        return found

    @cached_property
    def _kept(self) -> dict[int, list[Tensor]]:
        """The features of real images by view, channels last."""
        return {}

    @cached_property
    def _shifts(self) -> Tensor:
        random = rng(self.config.seed, 0, self.node, "shift", "data")
        return torch.rand(2 * len(self.batches.images), 2, generator=random)

    def _features(self, images: Tensor, shifts: Tensor) -> list[Tensor]:
        """Returns standardised maps of images, moved by up to a sixteenth; shifts: (n, 2), in [0, 1)."""
        height, width = images.shape[2:]
        reach = min(height, width) // 16
        padded = F.pad(self._seen(images), (reach,) * 4, "reflect")
        corners = zip(padded, (shifts * (2 * reach + 1)).long().tolist(), strict=True)
        moved = torch.stack([each[:, y : y + height, x : x + width] for each, (y, x) in corners])
        pairs = zip(_maps(moved), self._standards, strict=True)
        return [torch.addcmul(offset, maps, scale) for maps, (offset, scale) in pairs]

    @cached_property
    @torch.no_grad()
    def _standards(self) -> list[tuple[Tensor, Tensor]]:
        """Offset and scale of each map's channels; of synthetic images if nodes share their heads."""
        images, random = self.batches.data.images, rng(self.config.seed, 0, 0, "standard", "data")
        if self.config.spec.own_models or self.config.spec.pooled:
            images = images[torch.randperm(len(images), generator=random)[:_MEASURED]]
        else:
            octaves = [
                torch.randn(_MEASURED, images.shape[1], 2**k, 2**k, generator=random) for k in range(6)
            ]
            images = (0.3 * torch.stack([resized(each, images.shape[2:]) for each in octaves]).sum(0)).tanh()
        found = []
        for maps in _maps(images.to(self.device)):
            deviation, mean = torch.std_mean(maps.float(), (0, 2, 3), keepdim=True)
            scale = 1 / (deviation + 0.1 * maps.float().std() + 1e-3)
            found.append(((-mean * scale).to(maps.dtype), scale.to(maps.dtype)))
        return found


def _maps(images: Tensor) -> list[Tensor]:
    """Returns the heads' inputs: a thumbnail, and the maps of ResNet's stages."""
    thumbnails = resized(images, (THUMBNAIL, THUMBNAIL)).contiguous(memory_format=torch.channels_last)
    if (side := min(images.shape[2:])) < _SEEN:
        images = resized(images, [math.ceil(each * _SEEN / side) for each in images.shape[2:]])
    dtype = torch.bfloat16 if _BFLOAT16 and images.is_cpu else torch.float32
    return [thumbnails.to(dtype), *resnet18()(images.to(dtype))]
