"""Finds the nearest images by their fine detail, which a copy keeps and a mere likeness lacks.

The test for copies of `dance.gan.common.copies` proposes candidates by thumbnails. These are then aligned to
the pixel. The *likeness* of two images is the correlation of their details, at the best shift and turn.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.gan.clearing.views import SIDE, split_with_progress
from dance.gan.common.copies import find_nearest, list_turns
from dance.gan.common.rows import join_rows

# In pixels. The detail is the difference of the two blurs, so it lacks both noise and shading.
_FINE_BLUR = 1.0
_COARSE_BLUR = 2.5
_CONTRAST_BLUR = 4.0
_LEAST_ENERGY = 1e-8
_LEAST_WEIGHT = 1e-5
_MARGIN = SIDE // 8  # the largest shift
_SHIFTS = 5  # with three, copies among slices of brains are missed
_CHUNK_ROWS = 1000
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
    [thumbnails] = join_rows([_make_thumbnails(chunk)] for chunk in torch.split(keys, _CHUNK_ROWS))
    chunks = split_with_progress(queries, title)
    return Matches(*join_rows(_match(chunk.float(), keys, thumbnails) for chunk in chunks))


def _match(queries: Tensor, keys: Tensor, thumbnails: Tensor) -> Matches:
    candidates = find_nearest(_make_thumbnails(queries), thumbnails, turns=True, shifts=_SHIFTS)
    views = torch.cat(list_turns(queries), 1)[torch.arange(len(queries))[:, None], candidates.turns]
    likeness, order = _correlate(views, keys[candidates.rows, 0].float()).sort(descending=True)
    distances = (1 - likeness).clamp(min=0).sqrt()
    isolation = (distances[:, 0] / distances[:, 1:].mean(1)).nan_to_num(0)
    rows, turns = (column.gather(1, order[:, :1])[:, 0] for column in (candidates.rows, candidates.turns))
    return Matches(rows, turns, likeness[:, 0], isolation)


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
