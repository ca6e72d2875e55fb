"""Masks whose structures have names: a file for each organ, DICOM SEG, RTSTRUCT and COCO.

A *layer* is the area of one structure in one slice. Where layers overlap, the smaller one lies on top, as a
tumour does in its organ.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib import import_module
from typing import NamedTuple, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from dance.base.read_text import add_error_context
from dance.data.common.case_files import remove_extension
from dance.data.common.class_names import clean_class_name, match_spellings
from dance.data.common.folder_tree import is_dicom
from dance.data.common.reading import import_optional, reading
from dance.data.sites.mask_classes import BACKGROUND, IGNORED
from dance.data.sites.mask_pixels import Codes, read_masks
from dance.data.sites.notes import Notes
from dance.errors import DanceError, UnavailableError

ALL = "*"
_MAX_LISTED_NAMES = 40

Layer = tuple[int, str, NDArray[np.bool_]]  # the slice, the structure, and its area in the upright image


class Outline(NamedTuple):
    path: str
    name: str = ""  # of its only structure; empty for a file that names its own


class Format(Protocol):
    def list_names(self, path: str) -> Collection[str]: ...

    def read_layers(self, path: str, image_path: str, names: Collection[str]) -> Iterator[Layer]:
        """Yields a layer, which may be empty, for each slice. Raises ValueError if the two do not fit."""


def find_format(path: str) -> Format | None:
    """Returns None for a file whose pixels are its codes."""
    if path.lower().endswith(".json"):
        import_optional("pycocotools", "reading COCO's annotations")
        return cast(Format, import_module("dance.data.sites.coco"))
    if is_dicom(path):
        module = import_module("dance.data.scans.dicom_structures")
        return cast(Format, module) if module.has_structures(path) else None
    return None


def has_structures(path: str) -> bool:
    """Returns whether a file names its own structures. A damaged one is reported when it is decoded."""
    try:
        return find_format(path) is not None
    except UnavailableError:
        raise
    except Exception:  # the readers may raise any exception
        return False


def name_like_file(path: str) -> Outline:
    return Outline(path, clean_class_name(remove_extension(os.path.basename(path))))


def list_structures(outline: Outline) -> Collection[str]:
    if outline.name:
        return [outline.name]
    with reading(outline.path, "export it again, or leave it out with --skip-files"):
        reader = find_format(outline.path)
        assert reader is not None
        return reader.list_names(outline.path)


def choose_structures(names: Collection[str], choice: str | None, notes: Notes) -> list[str]:
    """Returns the chosen structures in order, in one spelling each. A site may lack some, but not all."""
    chosen: list[str] = []
    names = {name for name in names if name.casefold() != BACKGROUND}
    wanted = sorted(names) if choice in (None, ALL) else list(map(clean_class_name, str(choice).split("|")))
    spellings = match_spellings(wanted, names)
    if unknown_names := [name for name in wanted if name not in spellings]:
        listing = ", ".join(sorted(names)[:_MAX_LISTED_NAMES]) or "none with a name"
        text = f"--structures: no mask has {unknown_names[0]!r}; they have {listing}"
        if not spellings:
            raise DanceError(f"{notes.root}: {text}")
        notes.warnings.append(text)
    for name in spellings:
        if not match_spellings([name], chosen):
            chosen.append(spellings[name])
        if len(chosen) >= IGNORED:
            raise DanceError(
                f"{notes.root}: the masks have over {IGNORED - 1} structures; choose with --structures"
            )
    return sorted(chosen)


def paint_structures(
    outlines: Iterable[Outline], image_path: str, names: Mapping[int, str], *, is_scan: bool
) -> Iterator[tuple[int, Codes]]:
    """Yields each slice of an image by number, with the codes of the structures in ``names``."""
    codes_by_name = {name: code for code, name in names.items()}
    shapes: dict[int, tuple[int, ...]] = {}
    pixels: dict[int, dict[int, NDArray[np.uint8]]] = {}  # by slice and code, as bits
    for outline in outlines:
        spellings = match_spellings(list_structures(outline), codes_by_name)
        if outline.name and not spellings and shapes:
            continue
        for number, name, area in _read_layers(outline, image_path, spellings, is_scan):
            if shapes.setdefault(number, area.shape) != area.shape:
                raise ValueError(f"{os.path.basename(outline.path)} has another size than its other masks")
            if name in spellings and area.any():
                layers = pixels.setdefault(number, {})
                code = codes_by_name[spellings[name]]
                layers[code] = np.packbits(area) | layers.get(code, np.uint8(0))
    for number, shape in shapes.items():
        codes = np.zeros(shape, np.int32)
        areas = {
            code: np.unpackbits(x, count=codes.size).view(bool) for code, x in pixels.get(number, {}).items()
        }
        for code in sorted(areas, key=lambda code: (-np.count_nonzero(areas[code]), code)):
            codes[areas[code].reshape(shape)] = code
        yield number, codes


def _read_layers(outline: Outline, image_path: str, names: Collection[str], is_scan: bool) -> Iterator[Layer]:
    reader = None if outline.name else find_format(outline.path)
    if reader is not None:
        yield from reader.read_layers(outline.path, image_path, names)
        return
    with add_error_context(f"{outline.name}: "):
        for number, codes in read_masks(outline.path, image_path, is_scan=is_scan):
            yield number, outline.name, codes != 0
