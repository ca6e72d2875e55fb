"""`Scorer`: summarizes sets of images by the `Features` of a network, and scores samples against real ones.

A summary has a size that does not depend on the pixels, so that of the samples can travel to a site.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from dance.base.threads import use_torch_threads
from dance.gan.common.torch_defaults import use_eval_mode
from dance.gan.scores.copies import MIN_RELIABLE_IMAGES, THUMBNAIL_SIDE, find_copies, make_thumbnails
from dance.gan.scores.distances import MIN_IMAGES, measure_colour_gap, measure_kid, measure_overlap

MAX_THUMBNAILS = 500  # of a set, for the test for copies
_MAX_COMPARED_IMAGES = 5000  # the time of KID is quadratic


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """The scores of one set of images. Those that its images or its features do not allow are None.

    Attributes:
        num_images, num_real: The numbers of images in the set, and of the real ones that it is compared with.
        kid, kid_error, coverage, colour, copies: As in `SiteScores`; they need ten images in each set.
        recall: The share of real images that lie among the 3 nearest generated neighbours of a generated one.
        feature_copies: The share of copies in DINOv2's features, among up to 2,500 training images.
        fid: The Frechet distance in the features of our classifier, or between the points of point data.
        score: The inception score by that classifier, from 1 to the number of classes.
        class_histogram: The share of each class, or of each nearest mode.
        entropy: The entropy of that histogram, in nats.
        modes: For point data, the modes with over 2 % of the points within 4 deviations.
        near: For point data, the share of points within 4 deviations of any mode.
    """

    num_images: int = 0
    num_real: int = 0
    kid: float | None = None
    kid_error: float | None = None
    coverage: float | None = None
    colour: float | None = None
    copies: float | None = None
    recall: float | None = None
    feature_copies: float | None = None
    fid: float | None = None
    score: float | None = None
    class_histogram: list[float] | None = None
    entropy: float | None = None
    modes: int | None = None
    near: float | None = None


class Summary(NamedTuple):
    """The last two are None for data other than images (n, c, h, w)."""

    features: Tensor  # (n, d)
    colours: Tensor | None  # (n, 2 c): the mean and the deviation of each channel, for values in [-1, 1]
    thumbnails: Tensor | None  # of the first images


class Features(ABC):
    """A network by which images are compared."""

    takes_own_values = False
    """Whether it gets the images as they are, and not scaled to [-1, 1]."""

    @abstractmethod
    def extract(self, images: Tensor) -> Tensor:
        """Returns a row for each image, in float32 on the CPU."""

    def measure(self, reals: Tensor, fakes: Tensor) -> dict[str, Any]:
        """Returns the fields of `Evaluation` that only this network has, from the features of two sets."""
        return {}


class OwnFeatures(Features):
    """The function or the network that a script has passed to `AttachedGan.evaluate`."""

    takes_own_values = True

    def __init__(self, network: Callable[[Tensor], Tensor]) -> None:
        self._network = network

    def extract(self, images: Tensor) -> Tensor:
        network = self._network
        if isinstance(network, nn.Module):
            images = images.to(next(network.parameters(), images))
        with use_eval_mode(network) if isinstance(network, nn.Module) else nullcontext():
            features = network(images)
        if not isinstance(features, Tensor) or features.shape[:1] != images.shape[:1]:
            raise ValueError("attach: expected `features` to return a tensor with a row for each image")
        return features.reshape(len(images), -1).to("cpu", torch.float32, copy=True)


@dataclass(frozen=True)
class Scorer:
    """Equal images give equal scores. ``value_range`` has their values of black and white."""

    features: Features
    value_range: tuple[float, float] = (-1.0, 1.0)

    @torch.no_grad()
    def summarize(self, batches: Iterable[Tensor]) -> Summary:
        """Without batches the summary has no rows."""
        features = []
        colours = []
        thumbnails: list[Tensor] = []
        for images in batches:
            scaled_images = self.scale(images)
            features.append(
                self.features.extract(images if self.features.takes_own_values else scaled_images)
            )
            if images.dim() != 4:
                continue
            deviations, means = torch.std_mean(scaled_images.clamp(-1, 1), (2, 3), correction=0)
            colours.append(torch.cat([means, deviations], 1))
            if sum(map(len, thumbnails)) < MAX_THUMBNAILS:
                thumbnails.append(self.make_thumbnails(images[:MAX_THUMBNAILS]))
        if not colours:
            return Summary(torch.cat(features) if features else torch.empty(0, 0), None, None)
        return Summary(torch.cat(features), torch.cat(colours), torch.cat(thumbnails)[:MAX_THUMBNAILS])

    def scale(self, images: Tensor) -> Tensor:
        """Returns the images on the CPU, with black at -1 and white at 1."""
        black, white = self.value_range
        return (images.cpu().float() - (black + white) / 2) * (2 / (white - black))

    def make_thumbnails(self, images: Tensor) -> Tensor:
        return make_thumbnails(self.scale(images), min(THUMBNAIL_SIDE, *images.shape[2:]))

    @torch.no_grad()
    def score(self, real: Summary, fake: Summary, train_thumbnails: Tensor | None = None) -> Evaluation:
        """Samples that are not finite have an infinite KID. Copies need the thumbnails of training images."""
        scores: dict[str, Any] = {"num_images": len(fake.features), "num_real": len(real.features)}
        if not fake.features.isfinite().all():
            return Evaluation(**scores, kid=math.inf, kid_error=0.0, coverage=0.0, recall=0.0)
        if min(scores.values()) >= MIN_IMAGES:
            reals = choose_rows(real.features, _MAX_COMPARED_IMAGES).double()
            fakes = choose_rows(fake.features, _MAX_COMPARED_IMAGES).double()
            with use_torch_threads(1):  # The order of their sums would depend on the threads.
                scores["kid"], scores["kid_error"] = measure_kid(reals, fakes)
                scores["coverage"], scores["recall"] = measure_overlap(reals, fakes)
        if real.colours is not None and fake.colours is not None:
            scores["colour"] = measure_colour_gap(real.colours, fake.colours)
        can_find_copies = train_thumbnails is not None and len(train_thumbnails) >= MIN_RELIABLE_IMAGES
        if fake.thumbnails is not None and train_thumbnails is not None and can_find_copies:
            are_copies = find_copies(fake.thumbnails / 127.5 - 1, train_thumbnails / 127.5 - 1)
            scores["copies"] = float(are_copies.double().mean())
        return Evaluation(**scores, **self.features.measure(real.features, fake.features))


def choose_rows(rows: Tensor, count: int) -> Tensor:
    """Returns up to ``count`` rows in a fixed random order, as images often come sorted by class."""
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))[:count]]
