"""Scores by DINOv2, a pretrained network that takes no part in training, and tests for copies.

KID: Binkowski et al. 2018. Recall: Kynkaanniemi et al. 2019. Coverage: Naeem et al. 2020. Features are
standardised and images are small, so the scores do not compare with published ones.
"""

from __future__ import annotations

import hashlib
import math
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.base.files import write_atomic
from dance.data import cache_dir
from dance.data.images import counted, shape_text
from dance.data.reading import with_bar
from dance.errors import DanceError, NonFiniteError, UnavailableError, remedy
from dance.gan.metrics.copies import copied, in_features, in_pixels
from dance.gan.models.pretrained import DINOV2, WEIGHTS, locate, normalized
from dance.gan.models.torch_defaults import plain_torch

FEWEST = 10  # the minimum size of a set: two images for each part
_PARTS = 5  # of the images, over which KID's standard error is taken
_ENOUGH = 100  # real images, below which a note calls the scores rough
_PATCH, _BATCH = 14, 50
_FILES = ("config.json", WEIGHTS)
_TESTED = 500  # images that are tested for copies in pixels
_TESTED_BY_FEATURES, _MOST_BY_FEATURES = 200, 2500  # the least generated ones, and the most training images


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
        copies = ["-" if share is None else f"{share:.3f}" for share in (self.copies, self.feature_copies)]
        kid = f"{round(self.kid, 2) + 0.0:.2f} ± {self.kid_error:.2f}"  # never -0.00
        return [kid, f"{self.coverage:.2f}", f"{self.recall:.2f}", *copies]


def check_judge(network: str | Path = DINOV2) -> Path:
    """Returns the folder of the network, downloaded if need be. Raises UnavailableError with the remedy."""
    if find_spec("transformers") is None:
        raise UnavailableError(remedy("evaluating with DINOv2", ImportError(name="transformers")))
    return locate(network, _FILES)


class Judge:
    """Compares generated images with real ones. Equal images give equal results.

    The features of real images are cached in $DANCE_CACHE. `num_images` says how many images `evaluate`
    wants, and `notes` lists the limitations of the scores.

    Args:
        train: The images that the generator learned from, (n, 1 or 3, h, w) in [-1, 1]; None: unavailable.
        held_out: Real images that it has not seen; None: it is compared with half of `train`.
        count: The most images of each set to compare. Scores compare only at equal `count` and `side`.
        side: The pixels a side at which DINOv2 sees images, a multiple of 14; None: about their own, from 56.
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
        if count < FEWEST:
            raise ValueError(f"count: expected at least {FEWEST} images, got {count}")
        if side is not None and (side < _PATCH or side % _PATCH):
            raise ValueError(f"side: expected a multiple of {_PATCH} pixels, such as 70 or 224, got {side}")
        given = train, None if held_out is train else held_out
        self._train, self._held_out = (None if x is None else _checked(x) for x in given)
        notes = self._choose(count)
        self.count, self.shape = len(self._reference), tuple(self._reference.shape[1:])
        self.num_images = max(self.count, _TESTED)
        longest = max(self.shape[1:])
        self.side = side or (56 if longest <= 28 else min(max(70, _PATCH * math.ceil(longest / _PATCH)), 224))
        if self.count < _ENOUGH:
            notes.append(f"with only {self.count} real images to compare with, all figures are rough")
        if len(self._others) < self.count:
            notes.append(f"the row of real images has only {len(self._others)}, which lowers its coverage")
        self._by_pixels = train is not None and len(train) >= 3
        self._by_features = train is not None and 3 <= len(train) <= _MOST_BY_FEATURES
        if not self._by_pixels:
            notes.append("copies are not measured: the training images are not here")
        elif not self._by_features:
            notes.append(f"copies in features are sought only among up to {_MOST_BY_FEATURES:,} images")
        self.notes = tuple(notes)
        self._folder, self._device = check_judge(network), device

    def _choose(self, count: int) -> list[str]:
        """Sets the images to compare with, and other real ones for the reference row. Returns notes."""
        train, held_out = self._train, self._held_out
        trained, unseen = (0 if images is None else len(images) for images in (train, held_out))
        if train is not None and held_out is not None and min(trained, unseen) >= FEWEST:
            self._reference = held_out[_order(held_out)[-count:]]
            self._others = train[_order(train)[: len(self._reference)]]
            return []
        images = held_out if unseen >= 2 * FEWEST else train
        if images is None or len(images) < 2 * FEWEST:
            raise ValueError(
                f"{counted(trained, 'training image')} and {unseen} held out are too few to evaluate by; "
                f"give at least {FEWEST} of each, or {2 * FEWEST} of one kind"
            )
        order, count = _order(images), min(count, len(images) // 2)
        self._reference, self._others = images[order[-count:]], images[order[:count]]
        if images is held_out:
            return []
        why = f"only {unseen} images are held out" if unseen else "no images are held out (a folder `test`)"
        return [f"{why}: the comparison is with training images, which rewards a generator that copies them"]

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
        if tuple(images.shape[1:]) != self.shape or len(images) < FEWEST:
            raise ValueError(
                f"expected {FEWEST} or more images of {shape_text(self.shape)} as the real ones are, got a "
                f"tensor of shape {tuple(images.shape)}"
            )
        images = _checked(images[_order(images)[: self.num_images]])
        train, (unseen_pixels, unseen_features) = self._train, self._unseen
        features = self._features(images[: max(self.count, _TESTED_BY_FEATURES * self._by_features)])
        copies = feature_copies = None
        if train is not None and unseen_pixels is not None:
            copies = copied(in_pixels(_rounded(images[:_TESTED]), train), unseen_pixels)
        if unseen_features is not None:
            feature_copies = copied(in_features(features, *self._train_features), unseen_features)
        return self._judgement(features[: self.count], copies, feature_copies)

    @plain_torch()
    @torch.no_grad()
    def evaluate_real(self) -> Judgement:
        """Scores other real images, and for copies unseen ones: the best scores to expect."""
        shares = (None if unseen is None else copied(unseen, unseen) for unseen in self._unseen)
        return self._judgement(self._kept(self._others), *shares)

    def _judgement(self, features: Tensor, copies: float | None, feature_copies: float | None) -> Judgement:
        scores = compared(self._reference_features, features)
        return Judgement(**scores, copies=copies, feature_copies=feature_copies, num_images=len(features))

    @cached_property
    def _unseen(self) -> tuple[Tensor | None, Tensor | None]:
        """The isolation of real images that were not trained on, in pixels and in features.

        Where few are held out, training images stand in for them, each compared with all others.
        """
        train, held_out = self._train, self._held_out
        if train is None or not self._by_pixels:
            return None, None
        pixels, features = [], []
        if held_out is not None and len(held_out):
            images = held_out[_order(held_out)[-_TESTED:]]
            pixels.append(in_pixels(images, train))
            if self._by_features:
                features.append(in_features(self._kept(images), *self._train_features))
        if held_out is None or len(held_out) < _ENOUGH:
            own = _order(train)[:_TESTED]
            pixels.append(in_pixels(train[own], train, own))
            if self._by_features:
                features.append(in_features(self._train_features[0][own], *self._train_features, own))
        return torch.cat(pixels), torch.cat(features) if features else None

    @cached_property
    def _reference_features(self) -> Tensor:
        return self._kept(self._reference)

    @cached_property
    def _train_features(self) -> tuple[Tensor, Tensor]:
        assert self._train is not None
        return self._kept(self._train), self._kept(self._train.flip(3))

    def _kept(self, images: Tensor) -> Tensor:
        """Returns the features of real images, from the cache if they are there."""
        from safetensors import SafetensorError
        from safetensors.torch import load_file, save

        weights = (self._folder / WEIGHTS).resolve()
        digest = hashlib.sha256(f"{weights} {weights.stat().st_mtime_ns} {self.side} {images.shape}".encode())
        digest.update(_rounded(images).numpy().data)
        file = cache_dir() / "features" / f"{digest.hexdigest()[:32]}.safetensors"
        with suppress(OSError, SafetensorError, KeyError):
            return load_file(file)["features"]
        features = self._features(images)
        with suppress(OSError, DanceError):  # they are then computed again next time
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(file, save({"features": features}))
        return features

    def _features(self, images: Tensor) -> Tensor:
        found, parts = [], torch.split(images, _BATCH)
        network = self._network
        for part in with_bar(parts, len(parts), f"DINOv2 looks at {len(images):,} images"):
            sized = F.interpolate(_rounded(part), (self.side,) * 2, mode="bilinear", antialias=True)
            found.append(network(pixel_values=normalized(sized).to(self._device)).pooler_output.cpu())
        return torch.cat(found)

    @cached_property
    def _network(self) -> Any:
        from transformers import Dinov2Model
        from transformers.utils import logging

        shows = logging.is_progress_bar_enabled()
        logging.disable_progress_bar()
        try:
            options = {"dtype": torch.float32, "local_files_only": True, "output_loading_info": True}
            network, loading = Dinov2Model.from_pretrained(self._folder, **options)
            if loading["missing_keys"]:  # transformers would leave them random
                raise ValueError(f"{len(loading['missing_keys'])} of its weights are missing")
        except Exception as error:  # transformers raises whatever a damaged file makes its readers raise
            cause = str(error).strip().partition("\n")[0]
            # A folder in Hugging Face's cache holds only links, and a download reuses their targets.
            files = " and ".join(str((self._folder / name).resolve()) for name in _FILES)
            raise UnavailableError(
                f"{self._folder} is damaged or no DINOv2 ({cause}); delete {files} and get {DINOV2} again"
            ) from error
        finally:
            if shows:
                logging.enable_progress_bar()
        return network.eval().to(self._device)


def compared(real: Tensor, generated: Tensor) -> dict[str, float]:
    """Returns kid, kid_error, coverage and recall of features (n, d) against real ones (m, d)."""
    centre = real.double().mean(0)
    scale = (real - centre).std()
    if scale < 1e-5 * centre.abs().max():
        raise ValueError("the real images are all alike, so there is nothing to compare with; check the data")
    real, generated = (real - centre) / scale, (generated - centre) / scale
    distances = torch.cdist(real, generated)
    # A point is its own nearest neighbour, so the k-th other one is the (k + 1)-th.
    real_radii = torch.cdist(real, real).kthvalue(5 + 1).values
    radii = torch.cdist(generated, generated).kthvalue(3 + 1).values
    parts = torch.stack([*map(_kid, real.tensor_split(_PARTS), generated.tensor_split(_PARTS))])
    return {
        "kid": float(_kid(real, generated)),
        "kid_error": float(parts.std()) / math.sqrt(_PARTS),
        "coverage": float((distances.amin(1) <= real_radii).double().mean()),
        "recall": float((distances <= radii).any(1).double().mean()),
    }


def _kid(x: Tensor, y: Tensor) -> Tensor:
    """Returns the unbiased squared MMD of a cubic kernel. torchmetrics' takes only sets of equal size."""
    xx, yy, xy = ((a @ b.T / a.shape[1] + 1) ** 3 for a, b in ((x, x), (y, y), (x, y)))
    within = [kernel.fill_diagonal_(0).sum() / (len(kernel) * (len(kernel) - 1)) for kernel in (xx, yy)]
    return within[0] + within[1] - 2 * xy.mean()


def _checked(images: Tensor) -> Tensor:
    """Returns images as float32 on the CPU. Raises where clipping them to [-1, 1] would hide a mistake."""
    low, high = map(float, images.detach().aminmax()) if images.numel() else (0.0, 0.0)
    if not math.isfinite(low + high):
        raise NonFiniteError("the images hold NaN or infinity; evaluate an earlier checkpoint")
    if low >= 0 and high > 2:
        raise ValueError(f"expected images in [-1, 1], got {low:g} to {high:g}; for bytes: x / 127.5 - 1")
    return images.detach().to("cpu", torch.float32)


def _order(images: Tensor) -> Tensor:
    """Returns a fixed shuffle, as images often come sorted by class."""
    return torch.randperm(len(images), generator=torch.Generator().manual_seed(1), device="cpu")


def _rounded(images: Tensor) -> Tensor:
    levels = ((images.detach().to("cpu", torch.float64) + 1) * 127.5).round().clamp(0, 255)
    return levels.float().contiguous() / 127.5 - 1
