"""Five kinds of white blood cells from five laboratories, each cropped with that laboratory's own window."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from PIL import Image, ImageFilter
from torch import Tensor

from benchmarks.fitting.clones import Clone
from dance.data.sets.white_cells import (
    BARCELONA,
    BCCD,
    BCCD_LABELS,
    CLASSES,
    SIDE,
    TECOM,
    Cell,
    crop_all,
    list_pictures,
    read_barcelona,
    read_bccd,
    read_picture,
    read_tecom,
)
from dance.gan.styled.students import Examples

_SEARCH_SCALE = 4
_CELL_RADIUS = 18  # in pixels of the search
_DETAIL_BAND = (0.06, 0.25)  # in cycles per pixel
_DETAIL_SIDE = 40
_MAX_SHIFT = 4
_MIN_CORRELATION = 0.9  # of two photographs of one cell


def read_sites(cache: Path) -> Iterator[tuple[Examples, Tensor]]:
    """Yields each laboratory's images, and the number of the cell that each shows."""
    tecom = Clone(*TECOM, cache)
    sites = [read_barcelona(Clone(*BARCELONA, cache)), _read_lisc(cache)]
    sites += [read_bccd(Clone(*BCCD, cache), Clone(*BCCD_LABELS, cache))]
    for cells in (*sites, read_tecom(tecom), read_tecom(tecom, part=2, window=220)):
        images, labels = (torch.from_numpy(np.array(column)) for column in zip(*crop_all(cells), strict=True))
        examples = Examples(images.permute(0, 3, 1, 2), labels)
        yield examples, _number_cells(examples.images)


def _read_lisc(cache: Path) -> Iterator[Cell]:
    clone = Clone("Goblin80/Leukocyte-Classify", "f2597eedbc60412b750eab9db8e6ead8e2c88b83", cache)
    for label, name in enumerate(CLASSES):
        for part in ("train", "validate"):
            for path in list_pictures(clone, f"phase2/{part}/{name[:4]}"):
                field = read_picture(clone, path)
                if centre := _locate_only_nucleus(field):
                    yield Cell(field, label, 144, centre)


def _locate_only_nucleus(field: Image.Image) -> tuple[float, float] | None:
    """Looks for purple. With a second nucleus, nobody knows which one has the label."""
    red, green, blue = np.moveaxis(np.asarray(field.reduce(_SEARCH_SCALE), np.float32), 2, 0)
    purple = (np.minimum(red, blue) - green) / (red + green + blue + 30)
    levels = np.clip(128 + 900 * (purple - np.median(purple)), 0, 255).astype(np.uint8)
    strength = np.asarray(Image.fromarray(levels).filter(ImageFilter.GaussianBlur(4)), float) - 128
    peak_row, peak_column = divmod(strength.argmax(), strength.shape[1])
    rows, columns = np.indices(strength.shape)
    is_cell = np.hypot(rows - peak_row, columns - peak_column) < _CELL_RADIUS
    if strength[~is_cell].max() >= 0.6 * strength.max():
        return None
    is_nucleus = is_cell & (strength > strength.max() / 2)
    x, y = (_SEARCH_SCALE * (float(axis[is_nucleus].mean()) + 0.5) for axis in (columns, rows))
    return x, y


def _number_cells(images: Tensor) -> Tensor:
    """Some cells were photographed twice, and must not be on both sides of a split."""
    frequencies = torch.hypot(torch.fft.fftfreq(SIDE)[:, None], torch.fft.rfftfreq(SIDE))
    is_detail = (frequencies > _DETAIL_BAND[0]) & (frequencies < _DETAIL_BAND[1])
    details = torch.fft.irfft2(torch.fft.rfft2(images[:, 1].float()) * is_detail)
    margin = (SIDE - _DETAIL_SIDE) // 2 - _MAX_SHIFT
    windows = details[:, margin:-margin, margin:-margin].unfold(1, _DETAIL_SIDE, 1).unfold(2, _DETAIL_SIDE, 1)
    centres = F.normalize(windows[:, _MAX_SHIFT, _MAX_SHIFT].flatten(1))
    correlations = [
        centres @ F.normalize(shifted.flatten(1)).T for shifted in windows.flatten(1, 2).unbind(1)
    ]
    numbers = torch.arange(len(images))
    for first, second in (torch.stack(correlations).amax(0) > _MIN_CORRELATION).nonzero().tolist():
        numbers[numbers == numbers[second]] = int(numbers[first])
    return numbers
