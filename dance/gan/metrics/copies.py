"""Tests for copies: how much nearer an image is to one training image than to the next ones.

A blurred image is near to many training images at once, so it is no copy.
"""

from __future__ import annotations

import math
from itertools import product

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

_NEIGHBOURS = 10
_SIDE, _THUMBNAIL = 32, 8  # the most pixels a side at which images are compared, and shortlisted
_SHORTLIST = 40
_FLAT = 0.02  # a standard deviation of pixels that is mere noise, and is not amplified further
# Isolation (see `_isolation`) below this is a copy, even if held-out images duplicate training images.
_SURE = 0.5


def copied(isolation: Tensor, unseen: Tensor) -> float:
    """Returns the share of images with a lower isolation ratio than 99 % of unseen real images."""
    new = unseen[unseen >= _SURE]
    return float((isolation < (new.quantile(0.01) if len(new) else _SURE)).double().mean())


def in_features(rows: Tensor, train: Tensor, mirrored: Tensor, own: Tensor | None = None) -> Tensor:
    """Returns the isolation of features (n, d) among those of training images and of their mirror images.

    own: for rows that are training images, their indices, which are excluded from the search.
    """
    distances = torch.minimum(*(torch.cdist(rows.double(), each.double()) for each in (train, mirrored)))
    if own is not None:
        distances[torch.arange(len(own)), own] = math.inf
    return _isolation(distances, len(train) - 1, rows.norm(dim=1))


def in_pixels(images: Tensor, train: Tensor, own: Tensor | None = None) -> Tensor:
    """Returns the isolation of images (n, c, h, w), as `in_features` does.

    The distance is the least over mirroring and over shifts by up to an eighth of the side. Brightness and
    contrast do not count: else every smooth image would single out the palest photograph of its colour.
    """
    factor = math.ceil(min(train.shape[2:]) / _SIDE)
    images, train = (_standardised(F.avg_pool2d(x, factor)) for x in (images, train))
    margin = min(train.shape[2:]) // 8
    shortlist = _shortlist(images, train, margin, own)
    inner = train[:, :, margin : train.shape[2] - margin, margin : train.shape[3] - margin]
    distances = []
    for image, chosen in zip(images, shortlist, strict=True):
        windows = F.unfold(torch.stack([image, image.flip(2)]), inner.shape[2:]).transpose(1, 2).flatten(0, 1)
        distances.append(torch.cdist(inner[chosen].flatten(1), windows).amin(1))
    return _isolation(torch.stack(distances), shortlist.shape[1], images.flatten(1).norm(dim=1))


def _standardised(images: Tensor) -> Tensor:
    centred = images - images.mean((2, 3), keepdim=True)
    return centred.div_(centred.std((1, 2, 3), correction=0, keepdim=True).clamp(min=_FLAT))


def _shortlist(images: Tensor, train: Tensor, margin: int, own: Tensor | None) -> Tensor:
    """Returns for each image the training images with the nearest thumbnails, mirrored and shifted."""
    step = math.ceil(2 * margin / 3)
    height, width = (side - 2 * step for side in train.shape[2:])

    def thumbnails(x: Tensor, top: int, left: int) -> Tensor:
        return F.adaptive_avg_pool2d(x[:, :, top : top + height, left : left + width], _THUMBNAIL).flatten(1)

    places = list(product((images, images.flip(3)), {0, step, 2 * step}, {0, step, 2 * step}))
    variants = torch.stack([thumbnails(*place) for place in places], 1)
    known, found = thumbnails(train, step, step), []
    halves = known.square().sum(1) / 2
    for k, rows in enumerate(variants):
        distances = torch.addmm(halves, rows, known.T, alpha=-1).add_(rows.square().sum(1, True) / 2).amin(0)
        if own is not None:
            distances[own[k]] = math.inf
        found.append(distances.topk(min(_SHORTLIST, len(train) - (own is not None)), largest=False).indices)
    return torch.stack(found)


def _isolation(distances: Tensor, most: int, lengths: Tensor) -> Tensor:
    """Returns each row's least distance over the mean of the next nine; 0 for an exact copy."""
    nearest = distances.topk(min(_NEIGHBOURS, most), largest=False).values.float()
    # cdist's rounding is up to a thousandth of a row's length. A training image may have ten duplicates.
    return torch.where(nearest[:, 0] <= 2e-3 * lengths, 0.0, nearest[:, 0] / nearest[:, 1:].mean(1))
