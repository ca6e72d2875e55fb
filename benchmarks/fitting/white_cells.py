"""Five kinds of white blood cells from five laboratories, each cropped with that laboratory's own window."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from PIL import Image, ImageFilter
from torch import Tensor

from benchmarks.fitting.clones import Clone
from dance.gan.styled.students import Examples

_CLASSES = ("neutrophil", "lymphocyte", "monocyte", "eosinophil", "basophil")
_SIDE = 64
_BARCELONA_CLASS_IMAGES = 250
_SEARCH_SCALE = 4
_CELL_RADIUS = 18  # in pixels of the search
_DETAIL_BAND = (0.06, 0.25)  # in cycles per pixel
_DETAIL_SIDE = 40
_MAX_SHIFT = 4
_MIN_CORRELATION = 0.9  # of two photographs of one cell


class _Cell(NamedTuple):
    field: Image.Image
    label: int
    window: int
    centre: tuple[float, float] | None = None  # None: that of the field


def read_sites(cache: Path) -> Iterator[tuple[Examples, Tensor]]:
    """Yields each laboratory's images, and the number of the cell that each shows."""
    tecom = Clone("zxaoyou/segmentation_WBC", "fa9c01622f52bccb9aeb8a6f2628f564e377767d", cache)
    sites = [_read_barcelona(cache), _read_lisc(cache), _read_bccd(cache)]
    for cells in (*sites, _read_tecom(tecom, 1, window=120), _read_tecom(tecom, 2, window=220)):
        crops = ((_crop(cell), cell.label) for cell in cells)
        unique = {crop.tobytes(): (np.array(crop), label) for crop, label in crops if crop is not None}
        images, labels = (torch.from_numpy(np.array(column)) for column in zip(*unique.values(), strict=True))
        examples = Examples(images.permute(0, 3, 1, 2), labels)
        yield examples, _number_cells(examples.images)


def _read_barcelona(cache: Path) -> Iterator[_Cell]:
    clone = Clone("kylewang1999/PBC_dataset", "c3c0681e2937577a26532c4c63411557fcd0fb29", cache)
    for label, name in enumerate(_CLASSES):
        paths = clone.list_pictures(f"wbc/{name}") + clone.list_pictures(f"other_types/{name}")
        for path in np.random.default_rng(0).permutation(paths)[:_BARCELONA_CLASS_IMAGES]:
            yield _Cell(clone.read_picture(path), label, 220)


def _read_lisc(cache: Path) -> Iterator[_Cell]:
    clone = Clone("Goblin80/Leukocyte-Classify", "f2597eedbc60412b750eab9db8e6ead8e2c88b83", cache)
    for label, name in enumerate(_CLASSES):
        for part in ("train", "validate"):
            for field in map(clone.read_picture, clone.list_pictures(f"phase2/{part}/{name[:4]}")):
                if centre := _locate_only_nucleus(field):
                    yield _Cell(field, label, 144, centre)


def _read_bccd(cache: Path) -> Iterator[_Cell]:
    clone = Clone("Shenggan/BCCD_Dataset", "d272fb14cdff6e473fafeeeba32aba5f560e9e43", cache)
    labels = Clone("apple2373/BCCD", "7751031e0b41bcfdff998cbc4c698a445a60b49e", cache)
    for row in csv.DictReader(labels.read_text("labels.csv").splitlines()):
        stem = f"BloodImage_{int(row['Image']):05}"
        annotation = f"BCCD/Annotations/{stem}.xml"
        if row["Category"].lower() not in _CLASSES or annotation not in clone.paths:
            continue
        boxes = ElementTree.fromstring(clone.read_text(annotation)).findall("object[name='WBC']/bndbox")
        if len(boxes) == 1:
            x, y = (
                sum(int(boxes[0].findtext(axis + end, "")) for end in ("min", "max")) / 2 for axis in "xy"
            )
            field = clone.read_picture(f"BCCD/JPEGImages/{stem}.jpg")
            yield _Cell(field, _CLASSES.index(row["Category"].lower()), 300, (x, y))


def _read_tecom(clone: Clone, part: int, window: int) -> Iterator[_Cell]:
    _, *rows = csv.reader(clone.read_text(f"Class Labels of Dataset {part}.csv").splitlines())
    for number, label, *_ in rows:
        yield _Cell(clone.read_picture(f"Dataset {part}/{int(number):03}.bmp"), int(label) - 1, window)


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


def _crop(cell: _Cell) -> Image.Image | None:
    """Returns None for a cell at the edge of its field."""
    size = np.array(cell.field.size)
    centre = np.array(cell.centre or size / 2)
    radius = min(cell.window, *cell.field.size) // 2
    middle = centre.clip(radius, size - radius).astype(int)
    if np.abs(middle - centre).max() >= radius / 2:
        return None
    x, y = middle.tolist()
    crop = cell.field.crop((x - radius, y - radius, x + radius, y + radius))
    return crop.resize((_SIDE, _SIDE), Image.Resampling.LANCZOS, reducing_gap=3)


def _number_cells(images: Tensor) -> Tensor:
    """Some cells were photographed twice, and must not be on both sides of a split."""
    frequencies = torch.hypot(torch.fft.fftfreq(_SIDE)[:, None], torch.fft.rfftfreq(_SIDE))
    is_detail = (frequencies > _DETAIL_BAND[0]) & (frequencies < _DETAIL_BAND[1])
    details = torch.fft.irfft2(torch.fft.rfft2(images[:, 1].float()) * is_detail)
    margin = (_SIDE - _DETAIL_SIDE) // 2 - _MAX_SHIFT
    windows = details[:, margin:-margin, margin:-margin].unfold(1, _DETAIL_SIDE, 1).unfold(2, _DETAIL_SIDE, 1)
    centres = F.normalize(windows[:, _MAX_SHIFT, _MAX_SHIFT].flatten(1))
    correlations = [
        centres @ F.normalize(shifted.flatten(1)).T for shifted in windows.flatten(1, 2).unbind(1)
    ]
    numbers = torch.arange(len(images))
    for first, second in (torch.stack(correlations).amax(0) > _MIN_CORRELATION).nonzero().tolist():
        numbers[numbers == numbers[second]] = int(numbers[first])
    return numbers
