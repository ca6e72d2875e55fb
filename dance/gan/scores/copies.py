"""Tests whether generated images copy training images.

The *isolation* of an image is its distance from the nearest training image, divided by its mean distance from
the next nine. It is 0 for an exact copy. A blurred image is near to many training images at once, so its
isolation is close to 1, and it does not count as a copy.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

_NEIGHBOURS = 10
THUMBNAIL_SIDE = 32  # pixels; larger images are pooled before they are compared
_SHORTLIST_SIDE = 8
_SHORTLIST_LENGTH = 40
_MIN_STD = 0.02  # a standard deviation of pixels that is mere noise, and is not amplified further
# An isolation below this marks a copy, even if held-out images duplicate training images.
_CERTAIN_COPY = 0.5
_CERTAIN_COPY_AMONG_FEW = 0.25
_FALSE_POSITIVE_RATE = 0.01
_MANY_IMAGES = 200
_MARGIN = 1.7  # relative to the quantile, for a single value; it shrinks with the root of their number
MIN_RELIABLE_IMAGES = 20
_MIN_REPEATS = 5  # fewer hide little
_REPEAT_GAP = 0.4
_MAX_PAIRS = 25_000_000  # in the search for repeats
# Relative to a row's norm. The rounding error of cdist is up to half of this.
_ROUNDING_TOLERANCE = 2e-3


class Nearest(NamedTuple):
    """For each image: its isolation, the nearest training images, and its own turn that matches each."""

    isolation: Tensor
    rows: Tensor
    turns: Tensor


def make_thumbnails(images: Tensor, side: int = THUMBNAIL_SIDE) -> Tensor:
    """Returns images in [-1, 1] as grey squares of bytes, which are all that the test needs."""
    grey = images.cpu().clamp(-1, 1).mean(1, keepdim=True).nan_to_num()
    return (127.5 * (F.adaptive_avg_pool2d(grey, side) + 1)).round().byte()


def find_copies(images: Tensor, train_images: Tensor) -> Tensor:
    """Returns whether each square image is a copy in pixels. Training images stand in for unseen ones."""
    train_images = drop_repeats(train_images)
    indices = _choose_stand_ins(train_images)
    baseline = find_nearest(train_images[indices], train_images, indices).isolation
    return _mark_copies(find_nearest(images, train_images).isolation, baseline, len(train_images))


def find_feature_copies(features: Tensor, train_features: Tensor, mirror_features: Tensor) -> Tensor:
    """As `find_copies`, for features (n, d) among those of training images and of their mirror images."""
    indices = _choose_stand_ins(train_features)
    rows = torch.cat([train_features[indices], features]).double()
    distances = torch.cdist(rows, torch.stack([train_features, mirror_features]).double()).amin(0)
    distances[torch.arange(len(indices)), indices] = math.inf  # A stand-in must not find itself.
    isolation = _compute_isolation(distances, len(train_features) - 1, rows.norm(dim=1))
    return _mark_copies(isolation[len(indices) :], isolation[: len(indices)], len(train_features))


def _choose_stand_ins(train_rows: Tensor) -> Tensor:
    return torch.randperm(len(train_rows), generator=torch.Generator().manual_seed(0))[:_MANY_IMAGES]


def drop_repeats(images: Tensor) -> Tensor:
    """Keeps the first of each group of repeats, which would hide the isolation of their copies.

    *Repeats* are far nearer to an image than the next one is. Of over 5,000 images, only some are searched.
    """
    if len(images) <= MIN_RELIABLE_IMAGES:
        return images
    pixels = _standardize(images).flatten(1)
    distances = torch.cdist(pixels[:: math.ceil(len(images) ** 2 / _MAX_PAIRS)], pixels)
    ranked = distances.sort().values[:, _MIN_REPEATS - 1 : len(images) // 2]
    reach = ranked[:, :-1].where(ranked[:, :-1] < _REPEAT_GAP * ranked[:, 1:], -1).amax(1, keepdim=True)
    groups = distances <= reach
    groups[torch.arange(len(groups)), groups.byte().argmax(1)] = False
    are_distinct = ~groups.any(0)
    return images[are_distinct] if MIN_RELIABLE_IMAGES <= are_distinct.sum() < len(images) else images


def list_turns(images: Tensor) -> list[Tensor]:
    """Returns square images and their mirror images, each turned by all right angles."""
    return [view.rot90(count, (2, 3)) for view in (images, images.flip(3)) for count in range(4)]


def estimate_share_error(share: float, count: int) -> float:
    """Adds a hit and a miss, so that a share of 0 or 1 does not seem certain."""
    smoothed = (share * count + 1) / (count + 2)
    return math.sqrt(smoothed * (1 - smoothed) / count)


def _mark_copies(isolation: Tensor, unseen_isolation: Tensor, num_train: int) -> Tensor:
    """Returns whether each image's isolation is lower than that of 99 % of unseen real images.

    Among few training images, an unseen one is often isolated just because only one of them is of its kind.
    The quantile is then uncertain too, so the threshold keeps a margin below it.
    """
    floor = _CERTAIN_COPY if num_train >= _MANY_IMAGES else _CERTAIN_COPY_AMONG_FEW
    non_duplicates = unseen_isolation[unseen_isolation >= floor]
    threshold = floor
    if len(non_duplicates):
        margin = 0.0 if num_train >= _MANY_IMAGES else _MARGIN / math.sqrt(len(non_duplicates))
        threshold = max(floor, (1 - margin) * float(non_duplicates.quantile(_FALSE_POSITIVE_RATE)))
    return isolation < threshold


def find_nearest(
    images: Tensor,
    train_images: Tensor,
    train_indices: Tensor | None = None,
    *,
    shifts: int = 3,
    count: int = _NEIGHBOURS,
) -> Nearest:
    """Compares square images (n, c, h, w) with training images by their pixels.

    The distance is the minimum over `list_turns`, and over shifts by up to an eighth of the side. Brightness
    and contrast do not count, or every smooth image would single out the palest photograph of its colour.
    More `shifts` miss fewer candidates. Training images are not compared with their own `train_indices`.
    """
    images = _standardize(images)
    train_images = _standardize(train_images)
    height, width = train_images.shape[2:]
    margin = min(height, width) // 8
    views = list_turns(images)
    shortlists = _find_shortlists(views, train_images, margin, train_indices, shifts, count)

    # The centre of a training image is compared with every window of that size in the image.
    centres = train_images[:, :, margin : height - margin, margin : width - margin]
    distances = images.new_empty(shortlists.shape)
    best_windows = torch.empty_like(shortlists)
    all_windows = torch.stack(views, 1).unfold(3, centres.shape[2], 1).unfold(4, centres.shape[3], 1)
    for row, own_windows in enumerate(all_windows.movedim(2, 4)):
        windows = own_windows.reshape(-1, centres[0].numel())
        window_distances = torch.cdist(centres[shortlists[row]].flatten(1), windows)
        distances[row], best_windows[row] = window_distances.min(1)
    best_views = best_windows // (2 * margin + 1) ** 2
    isolation = _compute_isolation(distances, shortlists.shape[1], images.flatten(1).norm(dim=1))
    order = distances.argsort(1)[:, :count]
    return Nearest(isolation, shortlists.gather(1, order), best_views.gather(1, order))


def _standardize(images: Tensor) -> Tensor:
    """Returns small images with a mean of 0 in each channel, and a deviation of 1 unless they are flat."""
    images = F.avg_pool2d(images, math.ceil(min(images.shape[2:]) / THUMBNAIL_SIDE))
    images = images - images.mean((2, 3), keepdim=True)
    std = images.std((1, 2, 3), correction=0, keepdim=True)
    return images.div_(std.clamp(min=_MIN_STD))


def _find_shortlists(
    views: Sequence[Tensor],
    train_images: Tensor,
    margin: int,
    train_indices: Tensor | None,
    shifts: int,
    count: int,
) -> Tensor:
    """Returns for each image the indices of the training images with the nearest thumbnails.

    Each image is tried in all `views`, and at `shifts` per axis that cover `margin` pixels either way.
    """
    step = math.ceil(2 * margin / shifts)
    reach = step * (shifts // 2)
    height = train_images.shape[2] - 2 * reach
    width = train_images.shape[3] - 2 * reach

    def crop_thumbnails(batch: Tensor, top: int, left: int) -> Tensor:
        crops = batch[:, :, top : top + height, left : left + width]
        return F.adaptive_avg_pool2d(crops, _SHORTLIST_SIDE).flatten(1)

    offsets = {step * count for count in range(shifts)}  # tiny images have a step of 0
    variants = [crop_thumbnails(view, top, left) for view, top, left in product(views, offsets, offsets)]
    train_thumbnails = crop_thumbnails(train_images, reach, reach)
    train_half_squares = train_thumbnails.square().sum(1) / 2
    num_candidates = len(train_images) if train_indices is None else len(train_images) - 1
    length = min(max(_SHORTLIST_LENGTH, count), num_candidates)

    shortlists = train_images.new_empty((len(views[0]), length), dtype=torch.long)
    for index, thumbnails in enumerate(torch.stack(variants, 1)):
        # Half the squared distance is |t|^2 / 2 - x . t + |x|^2 / 2.
        distances = torch.addmm(train_half_squares, thumbnails, train_thumbnails.T, alpha=-1)
        distances.add_(thumbnails.square().sum(1, keepdim=True) / 2)
        distances = distances.amin(0)  # over the variants
        if train_indices is not None:
            distances[train_indices[index]] = math.inf
        shortlists[index] = distances.topk(length, largest=False).indices
    return shortlists


def _compute_isolation(distances: Tensor, max_neighbours: int, norms: Tensor) -> Tensor:
    """Returns each image's isolation from its row of `distances`. `norms` has the images' own norms."""
    sorted_distances = distances.topk(min(_NEIGHBOURS, max_neighbours), largest=False).values.float()
    min_distance = sorted_distances[:, 0]
    isolation = min_distance / sorted_distances[:, 1:].mean(1)
    # The ratio would miss the copy of a training image that has ten duplicates.
    is_exact_copy = min_distance <= _ROUNDING_TOLERANCE * norms
    return torch.where(is_exact_copy, 0.0, isolation)
