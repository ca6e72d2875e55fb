"""Finds the nearest images by their fine detail, which a copy keeps and a mere likeness lacks.

The test for copies of `dance.gan.scores.copies` proposes candidates by thumbnails. These are then aligned to
the pixel. The *likeness* of two images is the correlation of their details, at the best shift and turn.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.gan.clearing.views import SIDE, split_with_progress
from dance.gan.common.rows import join_rows
from dance.gan.scores.copies import find_nearest, list_turns

# In pixels. The detail is the difference of the two blurs, so it lacks both noise and shading.
_FINE_BLUR = 1.0
_COARSE_BLUR = 2.5
_CONTRAST_BLUR = 4.0
_LEAST_ENERGY = 1e-8
_LEAST_WEIGHT = 1e-5
_MARGIN = SIDE // 8  # the largest shift
_SHIFTS = 5  # with three, copies among slices of brains are missed
_CHUNK_ROWS = 1000
_NEIGHBOURS = 10
_REPEAT_LIKENESS = 0.85
_REPEAT_GAP = 0.5
_REPEAT_SPAN = 4
_USUAL_NEIGHBOURS = 160  # further ones are ranked only once for each crowd
_MAX_NEIGHBOURS = 10_240
_MIN_REPEATS = 5  # fewer hide little, and are often alike by chance
_LEAST_NORM = 1e-2  # of the detail of a flat image


class Matches(NamedTuple):
    """For each query: its nearest key, its own turn that matches, and two measures of their distance.

    The isolation is that distance, relative to the distances of the next keys.
    """

    rows: Tensor
    turns: Tensor
    likeness: Tensor
    isolation: Tensor


def extract_details(images: Tensor) -> Tensor:
    """Returns (n, 1, 64, 64) in float16."""
    grey = F.interpolate(images.mean(1, keepdim=True), SIDE, mode="bilinear")
    return (_blur(grey, _FINE_BLUR) - _blur(grey, _COARSE_BLUR)).half()


def _blur(images: Tensor, spread: float) -> Tensor:
    offsets = torch.arange(SIDE)[:, None] - torch.arange(SIDE)
    weights = (-0.5 * (offsets / spread) ** 2).softmax(1)
    weights[weights < _LEAST_WEIGHT] = 0  # denormal numbers are slow
    return weights @ images @ weights.T


def _make_thumbnails(details: Tensor) -> Tensor:
    """The blur lets them match between the shifts that are tried.

    Their contrast is even, or the black edge that a shift leaves would outweigh the rest.
    """
    smooth = _blur(details.float(), _COARSE_BLUR)
    energy = _blur(smooth.square(), _CONTRAST_BLUR)
    usual_energy = energy[..., 2 * _MARGIN : -2 * _MARGIN, 2 * _MARGIN : -2 * _MARGIN].mean(
        (2, 3), keepdim=True
    )
    return F.avg_pool2d(smooth * (energy + usual_energy / 2 + _LEAST_ENERGY).rsqrt(), 2)


def match_details(queries: Tensor, keys: Tensor, title: str) -> Matches:
    thumbnails = _make_all_thumbnails(keys)
    chunks = split_with_progress(queries, title)
    return Matches(*join_rows(_match(chunk, keys, thumbnails) for chunk in chunks))


def _make_all_thumbnails(keys: Tensor) -> Tensor:
    [thumbnails] = join_rows([_make_thumbnails(chunk)] for chunk in torch.split(keys, _CHUNK_ROWS))
    return thumbnails


def _match(queries: Tensor, keys: Tensor, thumbnails: Tensor) -> Matches:
    rows, turns, likeness = _rank(queries, keys, thumbnails, _NEIGHBOURS)
    distances = _to_distances(likeness)
    isolation = (distances[:, 0] / distances[:, 1:].mean(1)).nan_to_num(0)
    return Matches(rows[:, 0], turns[:, 0], likeness[:, 0], isolation)


def _rank(queries: Tensor, keys: Tensor, thumbnails: Tensor, count: int) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the rows of each query's ``count`` nearest keys, its turns and the likeness, best first."""
    candidates = find_nearest(_make_thumbnails(queries), thumbnails, shifts=_SHIFTS, count=count)
    views = torch.cat(list_turns(queries.float()), 1)[torch.arange(len(queries))[:, None], candidates.turns]
    likeness, order = _correlate(views, keys[candidates.rows, 0].float()).sort(descending=True)
    return candidates.rows.gather(1, order), candidates.turns.gather(1, order), likeness


def _to_distances(likeness: Tensor) -> Tensor:
    return (1 - likeness).clamp(min=0).sqrt()


def group_repeats(images: Tensor, rows: Tensor) -> Tensor:
    """Returns for each image the one of ``rows`` that it repeats, or its own row.

    *Repeats* are very like an image, and far nearer to it than the neighbour of four times their rank is.
    Simple images, such as digits, have many close neighbours too, but their distances grow slowly.
    """
    thumbnails = _make_all_thumbnails(images)
    groups = torch.arange(len(images))
    are_ranked = torch.zeros(len(images), dtype=torch.bool)
    tasks = [(torch.unique(rows), _NEIGHBOURS)]
    while tasks:
        rows, count = tasks.pop()
        rows = rows[(groups[rows] == rows) & ~(are_ranked[rows] & (count > _USUAL_NEIGHBOURS))]
        if not len(rows):
            continue
        chunk, rest = rows.tensor_split([max(1, _CHUNK_ROWS // count)])
        neighbours, _, likeness = _rank(images[chunk], images, thumbnails, count)
        are_crowded = torch.zeros(len(chunk), dtype=torch.bool)
        if count < min(len(images), _MAX_NEIGHBOURS):
            are_crowded = likeness[:, count // _REPEAT_SPAN] > _REPEAT_LIKENESS
        tasks += [(rest, count), (chunk[are_crowded], _REPEAT_SPAN * count)]
        for row, own_neighbours, own_likeness in zip(
            *(x[~are_crowded] for x in (chunk, neighbours, likeness)), strict=True
        ):
            are_ranked[own_neighbours[own_likeness > _REPEAT_LIKENESS]] |= count > _USUAL_NEIGHBOURS
            if groups[row] == row:
                groups[own_neighbours[: _count_repeats(own_likeness)]] = row
    return groups


def _count_repeats(likeness: Tensor) -> int:
    """Takes that of an image's neighbours, of which it is itself the first."""
    ranks = torch.arange(1, len(likeness) + 1)
    distances = _to_distances(likeness)
    far_distances = distances[(_REPEAT_SPAN * ranks).clamp(max=len(ranks)) - 1]
    count = int((ranks * ((likeness > _REPEAT_LIKENESS) & (distances < _REPEAT_GAP * far_distances))).max())
    return count if count >= _MIN_REPEATS else 0


def _correlate(images: Tensor, others: Tensor) -> Tensor:
    """Returns the highest correlation of any window of an image with the centre of the other."""
    centres = others[..., _MARGIN:-_MARGIN, _MARGIN:-_MARGIN]
    side = centres.shape[-1]
    spectra = torch.fft.rfft2(images) * torch.fft.rfft2(centres, (SIDE, SIDE)).conj()
    products = torch.fft.irfft2(spectra)[..., : 2 * _MARGIN + 1, : 2 * _MARGIN + 1]
    offsets = torch.arange(SIDE) - torch.arange(2 * _MARGIN + 1)[:, None]
    windows = ((offsets >= 0) & (offsets < side)).float()
    window_norms = (windows @ images.square() @ windows.T).sqrt().clamp(min=_LEAST_NORM)
    centre_norms = centres.norm(dim=(-2, -1)).clamp(min=_LEAST_NORM)
    likeness: Tensor = (products / window_norms).amax((-2, -1)) / centre_norms
    return likeness
