"""Scores by DINOv2, a pretrained network that takes no part in training, and tests for copies.

Features are standardised and images are small, so the scores do not compare with published ones.

Generated images are compared with a reference set of real images. A control set of other real images is
scored in the same way, and shows the best scores to expect.

safetensors is optional, and is imported where it is needed.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import ClassVar

import torch
from torch import Tensor

from dance.base.files import write_atomic
from dance.data.common.download import cache_dir
from dance.data.common.images import format_count, format_shape
from dance.errors import DanceError, NonFiniteError
from dance.gan.common.pretrained import DINOV2, WEIGHTS
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.scores.copies import (
    MIN_RELIABLE_IMAGES,
    drop_repeats,
    isolation_in_features,
    isolation_in_pixels,
    share_of_copies,
)
from dance.gan.scores.distances import MIN_IMAGES, compare_features
from dance.gan.scores.features import (
    PATCH_SIDE,
    Dinov2,
    check_judge,
    choose_side,
    round_to_8_bits,
)

_ENOUGH_REAL_IMAGES = 100  # with fewer, the scores are rough

# Numbers of images in the tests for copies.
_PIXEL_TEST_SAMPLES = 500
_MIN_FEATURE_TEST_SAMPLES = 200
_MIN_TRAIN_IMAGES = 3
_MAX_FEATURE_TEST_TRAIN_IMAGES = 2500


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

    @plain_torch()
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

        self._originals = torch.empty(0) if self._train is None else drop_repeats(self._train)
        self._tests_features = _MIN_TRAIN_IMAGES <= len(self._originals) <= _MAX_FEATURE_TEST_TRAIN_IMAGES
        self.notes = (*notes, *self._describe_limitations())
        self._weights = (check_judge(network) / WEIGHTS).resolve()
        self._network = Dinov2(device, network)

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
        if len(self._originals) < _MIN_TRAIN_IMAGES:
            notes.append("copies are not measured: the training images are not here")
        elif len(self._originals) < MIN_RELIABLE_IMAGES:
            notes.append(f"{len(self._originals)} training images are too few for a reliable test for copies")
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
        num_samples = max(self.count, _MIN_FEATURE_TEST_SAMPLES) if self._tests_features else self.count
        features = self._network.extract(images[:num_samples], self.side, shows_progress=True)
        isolations = self._measure_isolations(round_to_8_bits(images[:_PIXEL_TEST_SAMPLES]), features)
        return self._score(features[: self.count], isolations)

    @plain_torch()
    @torch.no_grad()
    def evaluate_real(self) -> Judgement:
        """Returns the best scores to expect: those of the control set, and for copies of unseen images."""
        return self._score(self._cached_features(self._control), self._unseen_isolations)

    def _score(self, features: Tensor, isolations: Mapping[str, Tensor]) -> Judgement:
        """Compares features with those of the reference set, and adds the shares of copies."""
        shares = {
            test: share_of_copies(isolation, self._unseen_isolations[test], len(self._originals))
            for test, isolation in isolations.items()
        }
        return Judgement(
            **compare_features(self._reference_features, features),
            copies=shares.get("pixels"),
            feature_copies=shares.get("features"),
            num_images=len(features),
        )

    def _measure_isolations(
        self, images: Tensor, features: Tensor | None = None, train_indices: Tensor | None = None
    ) -> dict[str, Tensor]:
        """Returns them for each test that runs. Real images need no `features`."""
        isolations = {}
        if len(self._originals) >= _MIN_TRAIN_IMAGES:
            isolations["pixels"] = isolation_in_pixels(images, self._originals, train_indices)
        if self._tests_features:
            train_features, mirror_features = self._train_features
            if features is None:
                features = (
                    self._cached_features(images) if train_indices is None else train_features[train_indices]
                )
            isolations["features"] = isolation_in_features(
                features, train_features, mirror_features, train_indices
            )
        return isolations

    @cached_property
    def _unseen_isolations(self) -> dict[str, Tensor]:
        """The isolation of real images that were not trained on, which sets the thresholds for copies.

        If few are held out, training images stand in for them, each compared with all others.
        """
        held_out = torch.empty(0) if self._held_out is None else self._held_out
        parts = []
        if len(held_out) > 0:
            parts.append(
                self._measure_isolations(held_out[_shuffle_indices(held_out)[-_PIXEL_TEST_SAMPLES:]])
            )
        if len(held_out) < _ENOUGH_REAL_IMAGES:
            indices = _shuffle_indices(self._originals)[:_PIXEL_TEST_SAMPLES]
            parts.append(self._measure_isolations(self._originals[indices], train_indices=indices))
        return {test: torch.cat([part[test] for part in parts]) for test in parts[0]}

    @cached_property
    def _reference_features(self) -> Tensor:
        return self._cached_features(self._reference)

    @cached_property
    def _train_features(self) -> tuple[Tensor, Tensor]:
        """Those of the training images, and of their mirror images."""
        return self._cached_features(self._originals), self._cached_features(self._originals.flip(3))

    def _cached_features(self, images: Tensor) -> Tensor:
        """Returns the features of real images, from the cache if they are there."""
        from safetensors import SafetensorError
        from safetensors.torch import load_file, save

        weights = self._weights
        digest = hashlib.sha256(f"{weights} {weights.stat().st_mtime_ns} {self.side} {images.shape}".encode())
        digest.update(round_to_8_bits(images).numpy().data)
        file = cache_dir() / "features" / f"{digest.hexdigest()[:32]}.safetensors"
        with suppress(OSError, SafetensorError, KeyError):
            return load_file(file)["features"]
        features = self._network.extract(images, self.side, shows_progress=True)
        with suppress(OSError, DanceError):  # they are then computed again next time
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(file, save({"features": features}))
        return features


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
