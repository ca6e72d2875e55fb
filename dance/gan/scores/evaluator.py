"""Scores of generated images: inception score, FID, KID and class histogram, all with one seeded classifier.

Published scores and FIDs use another network; these numbers compare only with each other, on the same data.
Point data, for which `data.centres` is set, is a toy mixture of Gaussians in the plane. Its modes serve as
classes and its points as features, so it needs no network.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from dance.data import ImageData
from dance.errors import NonFiniteError
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.scores.classifier import BATCH, cached_network, features_of, is_colour, reproducible
from dance.gan.scores.distances import estimate_kid, measure_fid, measure_inception_score
from dance.gan.scores.migration import convert_evaluator

_DRAWN_SHARE = 0.02  # a mode counts as covered above this share of the samples
_MODE_RADIUS = 4.0  # the largest distance of a point from its mode, in deviations
_MIN_IMAGES_FOR_FID = 500  # with fewer images the covariance of 64 features is mostly noise
_MIN_PHOTOGRAPHS = 5000  # with fewer, a classifier learns little more than colours


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """The scores of one set of samples.

    Attributes:
        score: The inception score by our classifier, from 1 to the number of classes; None without labels.
        fid, kid: The Frechet and kernel distances in its penultimate features, or between the points of
            point data; None without real images.
        class_histogram: The share of each class, or of each nearest mode; None without labels.
        entropy: The entropy of that histogram, in nats.
        num_images, num_real: The numbers of images compared.
        modes: For point data, the modes with over 2 % of the points within 4 deviations.
        near: For point data, the share of points within 4 deviations of any mode.
    """

    score: float | None
    fid: float | None
    class_histogram: list[float] | None
    entropy: float | None
    num_images: int
    num_real: int
    kid: float | None = None
    modes: int | None = None
    near: float | None = None


NOT_MEASURED = Evaluation(score=None, fid=None, class_histogram=None, entropy=None, num_images=0, num_real=0)


class Evaluator:
    """Scores samples against real images.

    Classifiers for digits, MNIST, Fashion-MNIST and CIFAR-10 ship with the package, so their scores compare
    across machines. For other data one is trained on first use, in a minute or two, and cached; without
    labels it is an autoencoder, and there is no score. `accuracy` is its test accuracy, or None.

    Args:
        data: The real images.
        seed: The seed of the classifier and of the metrics' subsets.
        cache_dir: The folder of trained classifiers; by default in $DANCE_CACHE or the platform's cache.
        num_images: The number of samples per evaluation.
        on_training: Called with progress lines while a classifier is trained.

    Raises:
        ValueError: `num_images` is below 2, or the images are smaller than 4 x 4.

    Example::

        Evaluator(load("digits")).evaluate(lambda n: generator(torch.randn(n, generator.noise_size))).fid
    """

    accuracy: float | None

    @plain_torch()
    def __init__(
        self,
        data: ImageData,
        *,
        seed: int = 0,
        cache_dir: Path | None = None,
        num_images: int = 10_000,
        on_training: Callable[[str], None] | None = None,
    ) -> None:
        if num_images < 2:
            raise ValueError(f"Evaluator: expected num_images of at least 2, got {num_images}; use 10,000")
        if data.centres is None and min(data.shape[1:]) < 4:
            raise ValueError(f"Evaluator: images of {data.shape[1:]} are too small; use 4 x 4 or more")
        if data.num_classes == 1:  # a single class folder: a classifier would have nothing to learn
            data = replace(data, labels=None, test_labels=None)
        self.num_images = num_images
        self._data = data
        self._seed = seed
        self.accuracy = None
        if data.centres is None:
            self._network, self.accuracy = cached_network(data, seed, cache_dir, on_training)
        with reproducible(seed):
            batches = torch.split(data.test_images, BATCH)
            self._real_features = torch.cat([self._extract_features(batch) for batch in batches])
        self.num_real = len(data.test_images)

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(convert_evaluator(state))

    def evaluate(self, sample: Callable[[int], Tensor]) -> Evaluation:
        """Scores `num_images` samples. Equal samples give equal results.

        Args:
            sample: Returns n images (n, c, h, w) in [-1, 1]; it is called several times.

        Returns:
            The scores.

        Raises:
            ValueError: The samples have another shape than the real images.
            NonFiniteError: They hold NaN or infinity.
        """
        features = []
        with reproducible(self._seed):
            for start in range(0, self.num_images, BATCH):
                count = min(BATCH, self.num_images - start)
                images = sample(count).detach().to("cpu", torch.float32)
                shape = tuple(images.shape[1:])
                if shape != self._data.shape:
                    raise ValueError(f"Evaluator: expected images of {self._data.shape}, got {shape}")
                if not bool(torch.isfinite(images).all()):
                    raise NonFiniteError(
                        "the generated images hold NaN or infinity: training has diverged; use a smaller "
                        "learning rate or gossip step size, or resume from an earlier checkpoint"
                    )
                features.append(self._extract_features(images))
            return self._measure(torch.cat(features))

    def anchor(self) -> float | None:
        """Returns the FID of half of the real images against the other half; None for fewer than 4.

        It is the lowest FID to expect from the same number of samples.
        """
        half = len(self._real_features) // 2
        if half < 2:
            return None
        with reproducible(self._seed):
            order = torch.randperm(len(self._real_features))
        return measure_fid(self._real_features[order[:half]], self._real_features[order[half:]])

    def doubt(self, evaluation: Evaluation) -> str | None:
        """Returns why the FID of an evaluation cannot be trusted; None if no reason is known."""
        data = self._data
        if data.centres is not None:
            return None
        if self.accuracy is None:
            return "without labels its network is an autoencoder, which cannot tell blots from objects"
        assert data.labels is not None
        if is_colour(data) and len(data.images) < _MIN_PHOTOGRAPHS:
            return f"its network learned from only {len(data.images):,} photographs, mostly their colours"
        # The classifier must avoid a third of the errors of always guessing the commonest class.
        baseline = int(data.labels.bincount().max()) / len(data.labels)
        if self.accuracy - baseline < (1 - baseline) / 3:
            return (
                f"its network tells the classes apart badly ({self.accuracy:.0%}; guessing: {baseline:.0%})"
            )
        num_images = min(evaluation.num_images, self.num_real)
        if num_images < _MIN_IMAGES_FOR_FID:
            return f"it compares only {num_images} images"
        return None

    def labelled(self, images: Tensor) -> Tensor | None:
        """Returns the classes that the classifier predicts for images, (n,); None for data without labels."""
        if self._data.test_labels is None or self._data.centres is not None:
            return None
        with reproducible(self._seed):
            predictions = []
            for batch in torch.split(images, BATCH):
                logits = self._network.output(self._extract_features(batch))
                predictions.append(logits.argmax(1))
            return torch.cat(predictions)

    def _extract_features(self, images: Tensor) -> Tensor:
        """Returns the features that images are compared by; those of points are the points."""
        if self._data.centres is not None:
            return images.flatten(1)
        return features_of(self._network, images)

    def _measure(self, features: Tensor) -> Evaluation:
        """Computes all scores that the data allows from the features of the samples."""
        score = None
        classes = None
        num_modes = None
        near_share = None
        if self._data.centres is not None:
            distances, classes = torch.cdist(features, self._data.centres).min(1)
            is_near = distances <= _MODE_RADIUS * self._data.deviation
            near_share = float(is_near.double().mean())
            counts = torch.bincount(classes[is_near], minlength=len(self._data.centres))
            num_modes = int((counts > _DRAWN_SHARE * len(features)).sum())
        elif self._data.test_labels is not None:
            logits = self._network.output(features)
            score = measure_inception_score(logits)
            classes = logits.argmax(1)

        shares = None
        entropy = None
        if classes is not None:
            counts = torch.bincount(classes, minlength=self._data.num_classes)
            shares = [count / len(features) for count in counts.tolist()]
            entropy = sum(share * math.log(1 / share) for share in shares if share > 0)
        return Evaluation(
            score=score,
            fid=measure_fid(self._real_features, features),
            class_histogram=shares,
            entropy=entropy,
            num_images=len(features),
            num_real=self.num_real,
            kid=estimate_kid(self._real_features, features),
            modes=num_modes,
            near=near_share,
        )
