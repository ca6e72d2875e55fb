"""What the scores need of a set of images, at a size that does not depend on their pixels."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.gan.common.torch_defaults import use_eval_mode
from dance.gan.scores.copies import THUMBNAIL_SIDE, make_thumbnails

if TYPE_CHECKING:
    from dance.gan.scores.features import Dinov2

FeatureFunction = Callable[[Tensor], Tensor]
_MAX_THUMBNAILS = 500
_MAX_DINOV2_SIDE = 112
_RANGE_MARGIN = 0.25  # resizing and noise may overshoot a little


class Summary(NamedTuple):
    """The last two are None for data other than images (n, c, h, w)."""

    features: Tensor  # (n, d)
    colours: Tensor | None  # (n, 2 c): the mean and the deviation of each channel, for values in [-1, 1]
    thumbnails: Tensor | None  # of the first images


class Dinov2Features:
    """DINOv2's features of images in [-1, 1]. Each has a mean square of 1, whatever the site."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._network: Dinov2 | None = None

    def __call__(self, images: Tensor) -> Tensor:
        from dance.gan.scores.features import Dinov2, choose_side  # it loads the readers of datasets

        if images.dim() != 4 or images.shape[1] not in (1, 3):
            raise ValueError(
                f"attach: DINOv2 takes images (n, 1 or 3, height, width), got {tuple(images.shape)}; pass "
                "gan.evaluate a function or a network as `features`"
            )
        self._network = self._network or Dinov2(self._device)
        features = self._network.extract(images, min(choose_side(max(images.shape[2:])), _MAX_DINOV2_SIDE))
        return F.normalize(features, dim=1) * math.sqrt(features.shape[1])


@dataclass(frozen=True)
class Summarizer:
    """``features`` is the script's network, which takes the script's own values; None stands for DINOv2."""

    features: FeatureFunction | None
    dinov2: Dinov2Features
    value_range: tuple[float, float]

    def summarize(self, batches: Iterable[Tensor]) -> Summary | None:
        """Returns None for no batches."""
        features = []
        colours = []
        thumbnails: list[Tensor] = []
        for images in batches:
            features.append(self._extract_features(images))
            if images.dim() != 4:
                continue
            deviations, means = torch.std_mean(self._scale(images).clamp(-1, 1), (2, 3), correction=0)
            colours.append(torch.cat([means, deviations], 1))
            if sum(map(len, thumbnails)) < _MAX_THUMBNAILS:
                thumbnails.append(self.make_thumbnails(images))
        if not features:
            return None
        if not colours:
            return Summary(torch.cat(features), None, None)
        return Summary(torch.cat(features), torch.cat(colours), torch.cat(thumbnails)[:_MAX_THUMBNAILS])

    def make_thumbnails(self, images: Tensor) -> Tensor:
        return make_thumbnails(self._scale(images), min(THUMBNAIL_SIDE, *images.shape[2:]))

    def check_real(self, images: Tensor) -> None:
        """Raises ValueError for real images that clipping would spoil."""
        if not images.isfinite().all():
            raise ValueError("attach: gan.evaluate got real images with NaN or infinity; fill those pixels")
        if images.dim() == 4 and self._scale(images).abs().max() > 1 + _RANGE_MARGIN:
            raise ValueError(
                f"attach: gan.evaluate got real images from {float(images.min()):g} to "
                f"{float(images.max()):g}, but value_range is {self.value_range}; pass the values of black "
                "and white at all ranks"
            )

    def _scale(self, images: Tensor) -> Tensor:
        black, white = self.value_range
        return (images.cpu().float() - (black + white) / 2) * (2 / (white - black))

    def _extract_features(self, images: Tensor) -> Tensor:
        if self.features is None:
            return self.dinov2(self._scale(images))
        if isinstance(self.features, nn.Module):
            with use_eval_mode(self.features):
                features = self.features(images.to(next(self.features.parameters(), images)))
        else:
            features = self.features(images)
        if not isinstance(features, Tensor) or features.shape[:1] != images.shape[:1]:
            raise ValueError("attach: expected `features` to return a tensor with a row for each image")
        return features.reshape(len(images), -1).to("cpu", torch.float32, copy=True)
