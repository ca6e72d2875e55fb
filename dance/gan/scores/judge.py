"""Scores by DINOv2, a pretrained network that takes no part in training, and tests for copies.

Features are standardised and images are small, so the scores do not compare with published ones.

Generated images are compared with a reference set of real images. A control set of other real images is
scored in the same way, and shows the best scores to expect.

safetensors is optional, and is imported where it is needed.
"""

from __future__ import annotations

import hashlib
import math
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

import torch
from torch import Tensor, nn

from dance.base.files import write_atomic
from dance.base.progress import track_progress
from dance.data.common.download import cache_dir
from dance.data.common.images import format_count, format_shape
from dance.errors import DanceError, NonFiniteError
from dance.gan.common.pretrained import DINOV2, WEIGHTS
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.scores.copies import (
    MIN_RELIABLE_IMAGES,
    isolation_in_features,
    isolation_in_pixels,
    share_of_copies,
)
from dance.gan.scores.distances import MIN_IMAGES, compare_features
from dance.gan.scores.features import (
    PATCH_SIDE,
    check_judge,
    choose_side,
    extract_features,
    load_dinov2,
    round_to_8_bits,
)

_BATCH_SIZE = 50
_ENOUGH_REAL_IMAGES = 100  # with fewer, the scores are rough

# Numbers of images in the tests for copies.
_PIXEL_TEST_SAMPLES = 500
_MIN_FEATURE_TEST_SAMPLES = 200
_MIN_TRAIN_IMAGES = 3
_MAX_FEATURE_TEST_TRAIN_IMAGES = 2500


@dataclass(frozen=True)
class _Isolations:
    """The isolation of each of some images in the two tests for copies; None for a test that does not run."""

    pixels: Tensor | None = None
    features: Tensor | None = None


@dataclass(frozen=True, kw_only=True)
class Judgement:
    """The scores of one set of images.

    Attributes:
        kid, kid_error: The kernel distance from the real images, 0 at best, and its standard error.
        coverage: The share of real images with a generated one among their 5 nearest real neighbours.
        recall: The share of real images that lie among the 3 nearest generated neighbours of a generated one.
        copies: The share of images that single out one training image, also mirrored or shifted, more than
            99 % of unseen real images do; about 0.01 without copying. None without training images.
        feature_copies: The same in DINOv2's features; None also for more than 2,500 training images.
        num_images: The images that KID, coverage and recall saw.
    """

    COLUMNS: ClassVar = ("KID", "coverage", "recall", "copies", "in features")

    kid: float
    kid_error: float
    coverage: float
    recall: float
    copies: float | None
    feature_copies: float | None
    num_images: int

    def cells(self) -> list[str]:
        """Returns the texts of a table's row, under `COLUMNS`."""
        kid = round(self.kid, 2) + 0.0  # adding 0.0 turns -0.0 into 0.0
        cells = [f"{kid:.2f} ± {self.kid_error:.2f}", f"{self.coverage:.2f}", f"{self.recall:.2f}"]
        return [*cells, _format_share(self.copies), _format_share(self.feature_copies)]


def _format_share(share: float | None) -> str:
    return "-" if share is None else f"{share:.3f}"


class Judge:
    """Compares generated images with real ones. Equal images give equal results.

    The features of real images are cached in $DANCE_CACHE. `num_images` says how many images `evaluate`
    wants, and `notes` lists the limitations of the scores.

    Args:
        train: The images that the generator learned from, (n, 1 or 3, h, w) in [-1, 1], if they are at hand.
        held_out: Real images that it has not seen. Without them it is compared with half of `train`.
        count: The maximum number of images per set. Scores compare only at equal `count` and `side`.
        side: The pixels per side at which DINOv2 sees images, a multiple of 14. By default it is about their
            own size, from 56 to 224.
        network: A DINOv2 of transformers, by its name on huggingface.co or as a folder.
        device: The device that runs DINOv2.

    Raises:
        ValueError: There are too few real images, or `count` or `side` is invalid.
        UnavailableError: The network or the package transformers is missing.

    Example::

        judge = Judge(data.images, data.test_images)
        print(judge.evaluate(generator.sample(judge.num_images)).kid, judge.evaluate_real().kid)
    """

    def __init__(
        self,
        train: Tensor | None,
        held_out: Tensor | None = None,
        *,
        count: int = 1000,
        side: int | None = None,
        network: str | Path = DINOV2,
        device: str = "cpu",
    ) -> None:
        if count < MIN_IMAGES:
            raise ValueError(f"count: expected at least {MIN_IMAGES} images, got {count}")
        if side is not None and (side < PATCH_SIDE or side % PATCH_SIDE):
            raise ValueError(
                f"side: expected a multiple of {PATCH_SIDE} pixels, such as 70 or 224, got {side}"
            )
        if held_out is train:
            held_out = None
        self._train = None if train is None else _check_and_convert(train)
        self._held_out = None if held_out is None else _check_and_convert(held_out)
        notes = self._choose_real_sets(count)
        self.count = len(self._reference)
        self.shape = tuple(self._reference.shape[1:])
        self.num_images = max(self.count, _PIXEL_TEST_SAMPLES)
        self.side = choose_side(max(self.shape[1:])) if side is None else side

        num_train = 0 if train is None else len(train)
        self._num_train = num_train
        self._tests_pixels = num_train >= _MIN_TRAIN_IMAGES
        self._tests_features = self._tests_pixels and num_train <= _MAX_FEATURE_TEST_TRAIN_IMAGES
        self.notes = (*notes, *self._describe_limitations())
        self._folder = check_judge(network)
        self._device = device

    def _choose_real_sets(self, count: int) -> list[str]:
        """Sets the reference and the control set, of at most `count` images each. Returns notes on them."""
        train = self._train
        held_out = self._held_out
        num_train = 0 if train is None else len(train)
        num_held_out = 0 if held_out is None else len(held_out)
        if train is not None and held_out is not None and min(num_train, num_held_out) >= MIN_IMAGES:
            self._reference = held_out[_shuffle_indices(held_out)[-count:]]
            self._control = train[_shuffle_indices(train)[: len(self._reference)]]
            return []

        # One kind of images is too rare, so both sets come from the other kind.
        images = held_out if num_held_out >= 2 * MIN_IMAGES else train
        if images is None or len(images) < 2 * MIN_IMAGES:
            raise ValueError(
                f"{format_count(num_train, 'training image')} and {num_held_out} held out are too few to "
                f"evaluate by; give at least {MIN_IMAGES} of each, or {2 * MIN_IMAGES} of one kind"
            )
        order = _shuffle_indices(images)
        count = min(count, len(images) // 2)
        self._reference = images[order[-count:]]
        self._control = images[order[:count]]
        if images is held_out:
            return []
        if num_held_out:
            reason = f"only {num_held_out} images are held out"
        else:
            reason = "no images are held out (a folder `test`)"
        return [
            f"{reason}: the comparison is with training images, which rewards a generator that copies them"
        ]

    def _describe_limitations(self) -> list[str]:
        """Returns notes on sets that are too small, and on tests for copies that do not run."""
        notes = []
        if self.count < _ENOUGH_REAL_IMAGES:
            notes.append(f"with only {self.count} real images to compare with, all figures are rough")
        if len(self._control) < self.count:
            notes.append(f"the row of real images has only {len(self._control)}, which lowers its coverage")
        if not self._tests_pixels:
            notes.append("copies are not measured: the training images are not here")
        elif self._num_train < MIN_RELIABLE_IMAGES:
            notes.append(f"{self._num_train} training images are too few for a reliable test for copies")
        elif not self._tests_features:
            notes.append(
                f"copies in features are sought only among up to {_MAX_FEATURE_TEST_TRAIN_IMAGES:,} images"
            )
        return notes

    @plain_torch()
    @torch.no_grad()
    def evaluate(self, images: Tensor) -> Judgement:
        """Scores generated images, after rounding them to 8 bits as files would.

        Args:
            images: (n, c, h, w) in [-1, 1], in any order; n should be `num_images` or more.

        Raises:
            ValueError: They are fewer than 10, or have another shape than the real images.
            NonFiniteError: They hold NaN or infinity.
        """
        if tuple(images.shape[1:]) != self.shape or len(images) < MIN_IMAGES:
            raise ValueError(
                f"expected {MIN_IMAGES} or more images of {format_shape(self.shape)} as the real ones are, "
                f"got a tensor of shape {tuple(images.shape)}"
            )
        indices = _shuffle_indices(images)[: self.num_images]
        images = _check_and_convert(images[indices])
        baseline = self._unseen_isolations
        num_samples = max(self.count, _MIN_FEATURE_TEST_SAMPLES) if self._tests_features else self.count
        features = self._extract_features(images[:num_samples])

        copies = None
        if self._train is not None and baseline.pixels is not None:
            isolation = isolation_in_pixels(round_to_8_bits(images[:_PIXEL_TEST_SAMPLES]), self._train)
            copies = share_of_copies(isolation, baseline.pixels, self._num_train)
        feature_copies = None
        if baseline.features is not None:
            feature_copies = share_of_copies(
                self._measure_isolation(features), baseline.features, self._num_train
            )
        return self._score(features[: self.count], copies, feature_copies)

    @plain_torch()
    @torch.no_grad()
    def evaluate_real(self) -> Judgement:
        """Returns the best scores to expect: those of the control set, and for copies of unseen images."""
        baseline = self._unseen_isolations
        copies = (
            None
            if baseline.pixels is None
            else share_of_copies(baseline.pixels, baseline.pixels, self._num_train)
        )
        feature_copies = (
            None
            if baseline.features is None
            else share_of_copies(baseline.features, baseline.features, self._num_train)
        )
        return self._score(self._cached_features(self._control), copies, feature_copies)

    def _score(self, features: Tensor, copies: float | None, feature_copies: float | None) -> Judgement:
        """Compares features with those of the reference set, and adds the shares of copies."""
        scores = compare_features(self._reference_features, features)
        return Judgement(**scores, copies=copies, feature_copies=feature_copies, num_images=len(features))

    @cached_property
    def _unseen_isolations(self) -> _Isolations:
        """The isolation of real images that were not trained on, which sets the thresholds for copies.

        If few are held out, training images stand in for them, each compared with all others.
        """
        train = self._train
        held_out = self._held_out
        if train is None or not self._tests_pixels:
            return _Isolations()
        pixel_isolations = []
        feature_isolations = []
        if held_out is not None and len(held_out) > 0:
            indices = _shuffle_indices(held_out)[-_PIXEL_TEST_SAMPLES:]
            images = held_out[indices]
            pixel_isolations.append(isolation_in_pixels(images, train))
            if self._tests_features:
                feature_isolations.append(self._measure_isolation(self._cached_features(images)))
        if held_out is None or len(held_out) < _ENOUGH_REAL_IMAGES:
            indices = _shuffle_indices(train)[:_PIXEL_TEST_SAMPLES]
            pixel_isolations.append(isolation_in_pixels(train[indices], train, indices))
            if self._tests_features:
                feature_isolations.append(self._measure_isolation(self._train_features[indices], indices))
        return _Isolations(
            pixels=torch.cat(pixel_isolations),
            features=torch.cat(feature_isolations) if feature_isolations else None,
        )

    def _measure_isolation(self, features: Tensor, train_indices: Tensor | None = None) -> Tensor:
        """Returns the isolation of features. Those of training images need their `train_indices`."""
        return isolation_in_features(features, self._train_features, self._mirror_features, train_indices)

    @cached_property
    def _reference_features(self) -> Tensor:
        return self._cached_features(self._reference)

    @cached_property
    def _train_features(self) -> Tensor:
        assert self._train is not None
        return self._cached_features(self._train)

    @cached_property
    def _mirror_features(self) -> Tensor:
        assert self._train is not None
        return self._cached_features(self._train.flip(3))

    def _cached_features(self, images: Tensor) -> Tensor:
        """Returns the features of real images, from the cache if they are there."""
        from safetensors import SafetensorError
        from safetensors.torch import load_file, save

        weights = (self._folder / WEIGHTS).resolve()
        digest = hashlib.sha256(f"{weights} {weights.stat().st_mtime_ns} {self.side} {images.shape}".encode())
        digest.update(round_to_8_bits(images).numpy().data)
        file = cache_dir() / "features" / f"{digest.hexdigest()[:32]}.safetensors"
        with suppress(OSError, SafetensorError, KeyError):
            return load_file(file)["features"]
        features = self._extract_features(images)
        with suppress(OSError, DanceError):  # they are then computed again next time
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(file, save({"features": features}))
        return features

    def _extract_features(self, images: Tensor) -> Tensor:
        """Returns DINOv2's pooled features of images, (n, d), on the CPU."""
        network = self._network  # loaded before the progress bar appears
        batches = torch.split(images, _BATCH_SIZE)
        tracked = track_progress(batches, len(batches), f"DINOv2 looks at {len(images):,} images")
        return torch.cat([extract_features(network, batch, self.side) for batch in tracked])

    @cached_property
    def _network(self) -> nn.Module:
        return load_dinov2(self._folder).to(self._device)


def _check_and_convert(images: Tensor) -> Tensor:
    """Returns images as float32 on the CPU. Raises if clipping them to [-1, 1] would hide a mistake."""
    images = images.detach()
    if images.numel() > 0:
        minimum, maximum = map(float, images.aminmax())
        if not (math.isfinite(minimum) and math.isfinite(maximum)):
            raise NonFiniteError("the images hold NaN or infinity; evaluate an earlier checkpoint")
        if minimum >= 0 and maximum > 2:
            raise ValueError(
                f"expected images in [-1, 1], got {minimum:g} to {maximum:g}; for bytes: x / 127.5 - 1"
            )
    return images.to("cpu", torch.float32)


def _shuffle_indices(images: Tensor) -> Tensor:
    """Returns a fixed permutation of the images' indices, as images often come sorted by class."""
    return torch.randperm(len(images), generator=torch.Generator().manual_seed(1), device="cpu")
