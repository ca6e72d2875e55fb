"""Masks whose structures have names: a file for each organ, DICOM SEG, RTSTRUCT and COCO.

A *layer* is the area of one structure in one slice. Where layers overlap, the smaller one lies on top, as a
tumour does in its organ. A *tracing* is a contour, a frame of a SEG, or an object of COCO.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, NamedTuple, Protocol, cast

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
# The codes of unmarked pixels, if nobody has outlined some of the structures in their slice, or any.
LACKS_SOME, LACKS_ALL = IGNORED, IGNORED + 1
_MAX_LISTED_NAMES = 40
_KEPT_NBYTES = 1 << 27
_MIN_KEPT_FILES = 4
_NO_BITS = np.zeros(1, np.uint8)

Layer = tuple[int, str, NDArray[np.bool_]]  # the slice, the structure, and its area in the upright image
ImagesByKey = Mapping[str, Sequence[str]]  # by the names or identifiers with which a format refers to them


class Part(NamedTuple):
    """What a file says of one slice."""

    number: int
    names: frozenset[str]  # of the structures that are known there, also as absent
    rows: tuple[int, ...]  # of the file's tracings
    shape: tuple[int, int] | None = None  # that COCO declares
    is_upright: bool = False  # whether COCO follows the picture's EXIF turn


class Outline(NamedTuple):
    path: str
    name: str = ""  # of its only structure; empty for a file that names its own
    parts: tuple[Part, ...] = ()  # of such a file, once it is placed


@dataclass
class Placement:
    """Accounts for all tracings of a file. A fault has the name of its structure, if any, and the reason."""

    parts: dict[str, list[Part]] = field(default_factory=dict)  # by image
    faults: list[tuple[str, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class Format(Protocol):
    def list_names(self, path: str) -> Collection[str]: ...

    def list_keys(self, image_path: str) -> list[str]: ...

    def find_images(self, path: str, images: ImagesByKey) -> list[str]:
        """Returns those of a folder's images to which a file refers."""

    def place(self, path: str, images: Sequence[str], skipped: ImagesByKey) -> Placement:
        """A tracing on a ``skipped`` image is no fault."""

    def read_layers(self, outline: Outline, image_path: str, names: Collection[str]) -> Iterator[Layer]:
        """Yields a layer, which may be empty, for each part. Raises ValueError if the two do not fit."""


def find_format(path: str) -> Format | None:
    """Returns None for a file whose pixels are its codes."""
    if path.lower().endswith(".json"):
        import_optional("pycocotools", "reading COCO's annotations")
        return cast(Format, import_module("dance.data.sites.coco"))
    if is_dicom(path):
        module = import_module("dance.data.scans.dicom_structures")
        return cast(Format, module) if module.has_structures(path) else None
    return None


def group_images(paths: Iterable[str], list_keys: Callable[[str], Iterable[str]]) -> ImagesByKey:
    images = defaultdict(list)
    for path in paths:
        with suppress(Exception):  # a file that is skipped may be damaged, or missing
            for key in list_keys(path):
                images[key].append(path)
    return images


def keep_parsed[Parsed](
    measure: Callable[[Any], int],
) -> Callable[[Callable[[str], Parsed]], Callable[[str], Parsed]]:
    """Caches the last files by their bytes in memory, since each slice needs all files of its series."""

    def decorate(parse: Callable[[str], Parsed]) -> Callable[[str], Parsed]:
        kept: dict[object, tuple[Parsed, int]] = {}
        nbytes = 0

        def recall(path: str) -> Parsed:
            nonlocal nbytes
            status = os.stat(path)
            key = (path, status.st_mtime_ns, status.st_size)
            if key not in kept:
                parsed = parse(path)
                kept[key] = (parsed, measure(parsed))
                nbytes += kept[key][1]
            kept[key] = kept.pop(key)
            while nbytes > _KEPT_NBYTES and len(kept) > _MIN_KEPT_FILES:
                nbytes -= kept.pop(next(iter(kept)))[1]
            return kept[key][0]

        return recall

    return decorate


def has_structures(path: str) -> bool:
    """Returns whether a file names its own structures. A damaged one is reported when it is decoded."""
    try:
        return find_format(path) is not None
    except UnavailableError:
        raise
    except Exception:  # the readers may raise any exception
        return False


def name_structure(label: object, number: object) -> str:
    return clean_class_name(str(label or "")) or f"structure {number}"


def name_like_file(path: str) -> Outline:
    return Outline(path, clean_class_name(remove_extension(os.path.basename(path))))


def list_structures(path: str) -> Collection[str]:
    with reading(path, "export it again, or leave it out with --skip-files"):
        reader = find_format(path)
        assert reader is not None
        return reader.list_names(path)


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
    """Yields each outlined slice of an image by number, with the codes of the structures in ``names``."""
    codes_by_name = {name: code for code, name in names.items()}
    shapes: dict[int, tuple[int, ...]] = {}
    pixels: defaultdict[int, dict[int, NDArray[np.uint8]]] = defaultdict(dict)  # by slice and code, as bits
    for outline in outlines:
        own_names = {outline.name}.union(*(part.names for part in outline.parts))
        spellings = match_spellings(own_names, codes_by_name)
        if outline.name and not spellings and shapes:
            continue
        for part in outline.parts:
            for name in part.names.intersection(spellings):
                pixels[part.number].setdefault(codes_by_name[spellings[name]], _NO_BITS)
        for number, name, area in _read_layers(outline, image_path, spellings, is_scan):
            if shapes.setdefault(number, area.shape) != area.shape:
                raise ValueError(f"{os.path.basename(outline.path)} has another size than its other masks")
            if name in spellings:
                code = codes_by_name[spellings[name]]
                bits = pixels[number].get(code, _NO_BITS)
                pixels[number][code] = bits | np.packbits(area) if area.any() else bits
    for number, shape in shapes.items():
        layers = pixels[number]
        unmarked = LACKS_SOME if len(layers) < len(names) else 0
        codes = np.full(shape, unmarked if layers else LACKS_ALL, np.int32)
        areas = {code: np.unpackbits(x, count=codes.size).view(bool) for code, x in layers.items() if x.any()}
        for code in sorted(areas, key=lambda code: (-np.count_nonzero(areas[code]), code)):
            codes[areas[code].reshape(shape)] = code
        yield number, codes


def _read_layers(outline: Outline, image_path: str, names: Collection[str], is_scan: bool) -> Iterator[Layer]:
    reader = None if outline.name else find_format(outline.path)
    with add_error_context(f"{outline.name or os.path.basename(outline.path)}: "):
        if reader is not None:
            yield from reader.read_layers(outline, image_path, names)
        else:
            for number, codes in read_masks(outline.path, image_path, is_scan=is_scan):
                yield number, outline.name, codes != 0
