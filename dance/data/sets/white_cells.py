"""Reads white blood cells with their classes from public repositories, and crops them."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol
from xml.etree import ElementTree

import numpy as np

from dance.base.tables import parse_table
from dance.data.common.picture import import_pillow

if TYPE_CHECKING:
    from PIL.Image import Image

CLASSES = ("neutrophil", "lymphocyte", "monocyte", "eosinophil", "basophil")
SIDE = 64
_BARCELONA_CLASS_IMAGES = 250


class Repository(NamedTuple):
    name: str  # at GitHub
    commit: str


BARCELONA = Repository("kylewang1999/PBC_dataset", "c3c0681e2937577a26532c4c63411557fcd0fb29")
BCCD = Repository("Shenggan/BCCD_Dataset", "d272fb14cdff6e473fafeeeba32aba5f560e9e43")
BCCD_LABELS = Repository("apple2373/BCCD", "7751031e0b41bcfdff998cbc4c698a445a60b49e")
TECOM = Repository("zxaoyou/segmentation_WBC", "fa9c01622f52bccb9aeb8a6f2628f564e377767d")


class Files(Protocol):
    """The files of a repository."""

    @property
    def paths(self) -> Sequence[str]: ...

    def read(self, path: str) -> bytes: ...


class Cell(NamedTuple):
    field: Image
    label: int
    window: int
    centre: tuple[float, float] | None = None  # None: that of the field


def list_pictures(files: Files, folder: str) -> list[str]:
    paths = [path for path in files.paths if path.startswith(f"{folder}/") and "/." not in path]
    return sorted(path for path in paths if path.lower().endswith((".jpg", ".bmp", ".png")))


def read_picture(files: Files, path: str) -> Image:
    picture: Image = import_pillow().open(io.BytesIO(files.read(path))).convert("RGB")
    return picture


def read_barcelona(files: Files) -> Iterator[Cell]:
    for label, name in enumerate(CLASSES):
        paths = list_pictures(files, f"wbc/{name}") + list_pictures(files, f"other_types/{name}")
        for path in np.random.default_rng(0).permutation(paths)[:_BARCELONA_CLASS_IMAGES]:
            yield Cell(read_picture(files, path), label, 220)


def read_bccd(files: Files, labels: Files) -> Iterator[Cell]:
    header, *rows = _read_rows(labels, "labels.csv")
    for row in (dict(zip(header, cells, strict=False)) for cells in rows):
        stem = f"BloodImage_{int(row['Image']):05}"
        annotation = f"BCCD/Annotations/{stem}.xml"
        if row["Category"].lower() not in CLASSES or annotation not in files.paths:
            continue
        boxes = ElementTree.fromstring(files.read(annotation)).findall("object[name='WBC']/bndbox")
        if len(boxes) == 1:
            x, y = (
                sum(int(boxes[0].findtext(axis + end, "")) for end in ("min", "max")) / 2 for axis in "xy"
            )
            field = read_picture(files, f"BCCD/JPEGImages/{stem}.jpg")
            yield Cell(field, CLASSES.index(row["Category"].lower()), 300, (x, y))


def read_tecom(files: Files) -> Iterator[Cell]:
    _, *rows = _read_rows(files, "Class Labels of Dataset 1.csv")
    for number, label, *_ in rows:
        yield Cell(read_picture(files, f"Dataset 1/{int(number):03}.bmp"), int(label) - 1, 120)


def _read_rows(files: Files, path: str) -> list[list[str]]:
    return [row.cells for row in parse_table(path, files.read(path).decode(), ",")]


def crop_all(cells: Iterator[Cell]) -> list[tuple[Image, int]]:
    """Returns the distinct crops with their labels."""
    squares = ((cut_square(cell), cell.label) for cell in cells)
    resample = import_pillow().Resampling.LANCZOS
    crops = (
        (square.resize((SIDE, SIDE), resample, reducing_gap=3), label)
        for square, label in squares
        if square is not None
    )
    return list({crop.tobytes(): (crop, label) for crop, label in crops}.values())


def cut_square(cell: Cell) -> Image | None:
    """Returns the window around a cell, or None for a cell at the edge of its field."""
    size = np.array(cell.field.size)
    centre = np.array(cell.centre or size / 2)
    radius = min(cell.window, *cell.field.size) // 2
    middle = centre.clip(radius, size - radius).astype(int)
    if np.abs(middle - centre).max() >= radius / 2:
        return None
    x, y = middle.tolist()
    return cell.field.crop((x - radius, y - radius, x + radius, y + radius))
