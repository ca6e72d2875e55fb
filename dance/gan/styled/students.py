"""Small classifiers and segmenters that train in seconds: on samples at the hub, or on a site's images."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import islice
from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.data.sites.mask_classes import IGNORED
from dance.gan.common.muon import Muon
from dance.gan.common.rows import join_rows

_WIDTHS = (16, 32, 48)  # each halves the side
_MAX_SIDES = {False: 64, True: 128}  # of a classifier's images, and of a segmenter's
_BATCH_SIZES = {False: 16, True: 8}
_RATE = 3e-3
_BETAS = (0.9, 0.99)
_WARM_SHARE = 0.1
_MAX_SHIFT = 1 / 16  # of the side
_CONTRAST_SPREADS = (0.2, 0.1)  # of a whole image, and of each channel
_BRIGHTNESS_SPREADS = (0.15, 0.1)
_PREDICTED_ROWS = 50
_MAX_LOGITS = 1 << 23


@dataclass(frozen=True)
class Symmetry:
    """The changes under which an image stays valid."""

    mirrors: bool = False
    turns: bool = False

    def list_flips(self) -> list[tuple[int, ...]]:
        if self.turns:
            return [(), (-1,), (-2,), (-1, -2)]
        return [(), (-1,)] if self.mirrors else [()]


@dataclass(frozen=True)
class Examples:
    """Images in bytes, (n, channels, side, side), with classes (n,) or masks (n, side, side)."""

    images: Tensor
    targets: Tensor

    @staticmethod
    def collect(batches: Iterable[tuple[Tensor, Tensor]]) -> Examples:
        """Shrinks batches of images in [-1, 1], with their targets, to the side that students see."""
        all_images = []
        all_targets = []
        for images, targets in batches:
            segments = targets.dim() > 1
            small_images = _shrink(images.cpu(), segments)
            all_images.append(to_bytes(small_images))
            if segments:
                targets = F.interpolate(
                    targets[:, None].byte(), small_images.shape[2:], mode="nearest-exact"
                )[:, 0]
            all_targets.append(targets.cpu())
        return Examples(torch.cat(all_images), torch.cat(all_targets))

    @property
    def segments(self) -> bool:
        return self.targets.dim() > 1


class Batch(NamedTuple):
    images: Tensor
    targets: Tensor
    offsets: Tensor  # of the logits


def to_bytes(images: Tensor) -> Tensor:
    return (127.5 * (images.clamp(-1, 1) + 1)).round().byte()


def from_bytes(images: Tensor) -> Tensor:
    return images / 127.5 - 1


def choose_side(image_size: int, segments: bool) -> int:
    """Returns the side at which a student sees images of this size."""
    unit: int = 2 ** len(_WIDTHS)
    return unit * math.ceil(min(image_size, _MAX_SIDES[segments]) / unit)


def _shrink(images: Tensor, segments: bool) -> Tensor:
    side = choose_side(images.shape[2], segments)
    return images if side == images.shape[2] else F.interpolate(images, side, mode="bilinear", antialias=True)


def _build_layer(in_width: int, out_width: int, stride: int = 1) -> nn.Module:
    conv = nn.Conv2d(in_width, out_width, 3, stride, 1, bias=False)
    return nn.Sequential(conv, nn.GroupNorm(out_width // 8, out_width), nn.ReLU(inplace=True))


class Student(nn.Module):
    """Maps images in [-1, 1] to logits, (n, classes) or, if it segments, (n, classes, height, width)."""

    def __init__(self, channels: int, num_classes: int, *, segments: bool) -> None:
        super().__init__()
        self.num_classes = num_classes
        self.segments = segments
        fine, middle, coarse = _WIDTHS
        self.stages = nn.ModuleList(
            [
                _build_layer(channels, fine, 2),
                nn.Sequential(_build_layer(fine, middle, 2), _build_layer(middle, middle)),
                nn.Sequential(_build_layer(middle, coarse, 2), _build_layer(coarse, coarse)),
            ]
        )
        if segments:
            self.narrowings = nn.ModuleList([nn.Conv2d(coarse, middle, 1), nn.Conv2d(middle, fine, 1)])
            self.mixers = nn.ModuleList([_build_layer(middle, middle), _build_layer(fine, fine)])
            self.head: nn.Module = nn.Sequential(
                nn.Conv2d(fine, 4 * num_classes, 3, 1, 1), nn.PixelShuffle(2)
            )
        else:
            pool = nn.Sequential(nn.AdaptiveMaxPool2d(1), nn.Flatten())
            self.head = nn.Sequential(
                _build_layer(coarse, 2 * coarse, 2), pool, nn.Linear(2 * coarse, num_classes)
            )

    def forward(self, images: Tensor) -> Tensor:
        maps = _shrink(images, self.segments).contiguous(memory_format=torch.channels_last)
        pyramid = []
        for stage in self.stages:
            maps = stage(maps)
            pyramid.append(maps)
        if not self.segments:
            logits: Tensor = self.head(maps)
            return logits
        for narrowing, mixer, finer in zip(self.narrowings, self.mixers, pyramid[-2::-1], strict=True):
            maps = mixer(finer + F.interpolate(narrowing(maps), scale_factor=2))
        logits = self.head(maps)
        is_whole = logits.shape[2:] == images.shape[2:]
        return logits if is_whole else F.interpolate(logits, images.shape[2:], mode="bilinear")

    def predict(self, images: Tensor, symmetry: Symmetry) -> Tensor:
        """Returns the classes or masks of images in bytes, on the CPU."""
        [predictions] = join_rows([votes.argmax(1).cpu()] for votes in self.vote(images, symmetry))
        return predictions

    @torch.no_grad()
    def vote(self, images: Tensor, symmetry: Symmetry) -> Iterator[Tensor]:
        """Yields the classes' probabilities, summed over mirror images, for a batch of images at a time."""
        device = next(self.parameters()).device
        for rows in torch.split(images, count_rows(self.num_classes, images.shape[2], self.segments)):
            batch = from_bytes(rows.to(device))
            votes = (
                self(batch.flip(axes)).softmax(1).flip(axes if self.segments else ())
                for axes in symmetry.list_flips()
            )
            yield reduce(Tensor.add_, votes)


def count_rows(num_classes: int, side: int, segments: bool) -> int:
    """Returns how many images to predict at once, so that the logits of many classes stay small."""
    numel = num_classes * (side**2 if segments else 1)
    return min(max(1, _MAX_LOGITS // numel), _PREDICTED_ROWS)


def train_student(
    examples: Examples, num_classes: int, steps: int, symmetry: Symmetry, device: torch.device
) -> Student:
    """Returns a frozen network."""
    student = Student(examples.images.shape[1], num_classes, segments=examples.segments).to(device)
    for _ in step_on_batches(student, _draw_batches(examples, symmetry), steps):
        pass
    return student.requires_grad_(False)


@torch.enable_grad()
def step_on_batches(student: Student, batches: Iterable[Batch], steps: int) -> Iterator[None]:
    """Yields after each step."""
    student.to(memory_format=torch.channels_last)
    device = next(student.parameters()).device
    optimizer = Muon(student.parameters(), _RATE, _BETAS)  # in so few steps, Adam learns much less
    for step, batch in enumerate(islice(batches, steps)):
        share = (step + 0.5) / steps
        optimizer.param_groups[0]["lr"] = _RATE * min(share / _WARM_SHARE, (1 - share) / (1 - _WARM_SHARE))
        images, targets, offsets = (tensor.to(device) for tensor in batch)
        optimizer.zero_grad()
        _compute_loss(student(images) + offsets, targets).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        yield


def weigh_evenly(examples: Examples) -> Tensor:
    """Returns weights by which all classes are equally frequent, as are masks with and without an object."""
    targets = examples.targets
    groups = (
        ((targets != 0) & (targets != IGNORED)).flatten(1).any(1).long() if examples.segments else targets
    )
    counts = groups.bincount()
    if examples.segments:  # but a few empty masks stay few
        counts[0] = counts.max()
    return counts[groups].reciprocal()


def _draw_batches(examples: Examples, symmetry: Symmetry) -> Iterator[Batch]:
    weights = weigh_evenly(examples)
    while True:
        rows = torch.multinomial(weights, _BATCH_SIZES[examples.segments], replacement=True)
        images, targets = augment(from_bytes(examples.images[rows]), examples.targets[rows], symmetry)
        yield Batch(images, targets.long(), torch.zeros(()))


def augment(
    images: Tensor, targets: Tensor, symmetry: Symmetry, changes_stain: bool = True
) -> tuple[Tensor, Tensor]:
    """Moves a batch as a whole, and changes each image's stain, as another site would."""
    flips = symmetry.list_flips()
    axes = flips[int(torch.randint(len(flips), ()))]
    transposes = symmetry.turns and bool(torch.randint(2, ()))
    side = images.shape[2]
    margin = round(_MAX_SHIFT * side)
    lines = torch.arange(side) + torch.randint(-margin, margin + 1, (2, 1))
    rows, columns = lines.clamp(0, side - 1)

    def move(tensor: Tensor) -> Tensor:
        tensor = tensor.index_select(-2, rows).index_select(-1, columns).flip(axes)
        return tensor.mT if transposes else tensor

    if changes_stain:
        means = images.mean((2, 3), keepdim=True)
        contrast = _draw_changes(means, _CONTRAST_SPREADS).exp()
        images = torch.addcmul(means + _draw_changes(means, _BRIGHTNESS_SPREADS), images - means, contrast)
    return move(images), move(targets) if targets.dim() > 1 else targets


def _draw_changes(like: Tensor, spreads: Sequence[float]) -> Tensor:
    return spreads[0] * torch.randn_like(like[:, :1]) + spreads[1] * torch.randn_like(like)


def _compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """A soft Dice over the whole batch keeps small objects from drowning in the background."""
    if targets.dim() == 1:
        return F.cross_entropy(logits, targets)
    is_known = (targets != IGNORED)[:, None]
    loss = F.cross_entropy(logits, targets, ignore_index=IGNORED, reduction="sum") / is_known.sum().clamp(
        min=1
    )
    shares = logits.softmax(1) * is_known
    truth = torch.zeros_like(shares).scatter_(1, targets[:, None] * is_known, is_known.to(shares))
    dice = (2 * (shares * truth).sum((0, 2, 3)) + 1) / ((shares + truth).sum((0, 2, 3)) + 1)
    return loss - dice[1:].mean()


def score_predictions(predictions: Tensor, targets: Tensor, classes: Iterable[int]) -> list[float | None]:
    """Returns each class's recall or, for masks, its Dice over all pixels; None if it has no targets."""
    scores: list[float | None] = []
    is_known = (targets != IGNORED) | (targets.dim() == 1)
    for label in classes:
        is_true, is_predicted = targets == label, (predictions == label) & is_known
        total = is_true.sum() if targets.dim() == 1 else (is_true.sum() + is_predicted.sum()) / 2
        scores.append(float((is_true & is_predicted).sum() / total) if is_true.any() else None)
    return scores
