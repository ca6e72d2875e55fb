"""The content of a folder and those below it: images by name, and counts of other files.

Links are followed. Hidden and system folders are left out.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property

from dance.data.images import counted, short_name
from dance.data.picture import HEIC, pillow
from dance.data.reading import reading
from dance.errors import DanceError

# Larger folders are refused: high enough for real datasets, low enough to fail quickly.
MOST_FILES, MOST_DEEP = 5_000_000, 100
# File name or suffix of the privacy ledger. It is ignored, so that writing it does not change the dataset.
LEDGER = "privacy.json"
# Folders and files that operating systems and programs create. They are skipped, as are dotfiles.
_SYSTEM = (
    "@eadir @tmp @recycle @recently-snapshot #recycle #snapshot __macosx $recycle.bin lost+found thumbs.db "
    "ehthumbs.db desktop.ini"
)
_SYSTEM_NAMES = {*_SYSTEM.split(), "system volume information", "icon\r"}
# Formats that pillow registers but cannot decode, or only with external programs.
_NOT_DRAWN = {"BUFR", "GRIB", "HDF5", "MPEG", "WMF", "EPS"}
# Recognised by their first bytes, whatever the file is called.
_BY_CONTENT = ("JPEG", "PNG", "GIF", "WEBP", "TIFF", "BMP", "AVIF", "JPEG2000")
_RAW = ".3fr .arw .cr2 .cr3 .dng .erf .nef .nrw .orf .pef .raf .raw .rw2 .srw"
# Image formats that need a plugin or a conversion.
_REMEDIES = {
    ".heic .heif .hif": "pip install pillow-heif",
    ".dcm .dicom .ima .nii .nii.gz .mha .nrrd": "save them as PNG or TIFF",
    _RAW: "export them as JPEG or TIFF",
    ".svg .svgz .eps .ps .ai .pdf .wmf .emf": "render them as PNG",
    ".mp4 .mov .avi .mkv .webm .m4v .mpg .mpeg .3gp .wmv": "save their frames as PNG",
    ".jxl .exr .hdr .xcf .svs .ndpi .czi .nd2": "save them as PNG or TIFF",
}
_REMEDY_OF = {ending: remedy for endings, remedy in _REMEDIES.items() for ending in endings.split()}
# Extensions of files that are never opened: sidecar files, backups, partial downloads, and TIFF-like formats
# (camera raw, slide scans) that pillow would read as a thumbnail or a huge image.
_NO_PICTURES = {
    *(".txt", ".json", ".xml", ".csv", ".npy", ".npz"),
    *(".bak", ".old", ".orig", ".tmp", ".part", ".crdownload"),
    *(*_RAW.split(), ".svs", ".ndpi"),
}
_HIDDEN, _BROKEN = "hidden or system folders", "broken links"
# Number of kinds of files that a message names.
_NAMED = 5


@dataclass
class Folder:
    """A folder with the names of its images and its sub-folders, each in order."""

    path: str
    files: list[str] = field(default_factory=list)
    folders: dict[str, Folder] = field(default_factory=dict)
    left_out: Counter[str] = field(default_factory=Counter)

    @property
    def name(self) -> str:
        return os.path.basename(self.path)

    @cached_property
    def count(self) -> int:
        """The number of images here and below."""
        return len(self.files) + sum(folder.count for folder in self.folders.values())

    @cached_property
    def may_be_a_class(self) -> bool:
        """False if it holds other files only (texts, tables); an empty folder keeps its class index."""
        others = set(self.all_left_out()) - {_HIDDEN}
        return self.count > 0 or not others or not others.isdisjoint({*_REMEDY_OF, _BROKEN})

    def pictures(self) -> Iterator[str]:
        """Yields the paths of all images here and below, in order of their names."""
        for name in sorted([*self.files, *self.folders]):
            if name in self.folders:
                yield from self.folders[name].pictures()
            else:
                yield os.path.join(self.path, name)

    def all_left_out(self) -> Counter[str]:
        """Returns the numbers of files here and below that are not read, by extension."""
        total = self.left_out.copy()
        for folder in self.folders.values():
            total.update(folder.all_left_out())
        return total


def scanned(path: str) -> Folder:
    """Lists a folder and those below it. Raises DanceError for one that cannot be read, or is too large."""
    return _scanned(path, (), Counter())


def in_words(left_out: Counter[str]) -> tuple[str, ...]:
    """Returns counts of files by extension as texts with remedies: "30 .heic (pip install pillow-heif)"."""
    order = sorted(left_out, key=lambda key: (key not in _REMEDY_OF, -left_out[key], key))
    remedies = {key: f" ({_REMEDY_OF[key]})" if key in _REMEDY_OF else "" for key in order}
    texts = [f"{left_out[key]:,} {short_name(key)}{remedies[key]}" for key in order[:_NAMED]]
    rest = sum(left_out[key] for key in order[_NAMED:])
    return (*texts, counted(rest, "other")) if rest else tuple(texts)


def _scanned(path: str, above: tuple[tuple[int, int], ...], seen: Counter[str]) -> Folder:
    """Lists a folder. above: its ancestors, to detect symlink cycles; seen: the number of files so far."""
    here = Folder(path)
    with reading(path):
        status = os.stat(path)
        if (status.st_dev, status.st_ino) in above:
            return here
        above = (*above, (status.st_dev, status.st_ino))
        with os.scandir(path) as found:
            entries = sorted(found, key=lambda entry: entry.name)
    seen["files"] += len(entries)
    if len(above) > MOST_DEEP:
        raise DanceError(f"{path}: more than {MOST_DEEP} folders deep; move the images up")
    if seen["files"] > MOST_FILES:
        raise DanceError(f"{path}: more than {MOST_FILES:,} files, links followed; name a smaller folder")
    endings = _readable_endings()
    for entry in entries:
        name = entry.name.lower()
        try:
            is_folder, is_file = entry.is_dir(), entry.is_file()
        except OSError:  # a link to itself
            is_folder = is_file = False
        if name.startswith(".") or name in _SYSTEM_NAMES or name.endswith(LEDGER):
            here.left_out[_HIDDEN] += is_folder
        elif is_folder:
            here.folders[entry.name] = _scanned(entry.path, above, seen)
        elif is_file:
            ending = ".nii.gz" if name.endswith(".nii.gz") else os.path.splitext(name)[1]
            kind = None if ending in endings else _kind(entry.path, ending)
            if kind is None:
                here.files.append(entry.name)
            else:
                here.left_out[kind] += 1
        elif entry.is_symlink():
            here.left_out[_BROKEN] += 1
    here.left_out += Counter()  # without zeros
    return here


def _readable_endings() -> frozenset[str]:
    """Returns the extensions of all formats that the installed pillow and its plugins can read."""
    image = pillow()
    formats = image.registered_extensions().items()
    return frozenset(ending for ending, name in formats if name in image.OPEN and name not in _NOT_DRAWN)


def _kind(path: str, ending: str) -> str | None:
    """Returns the type of a file without an image extension; None if its content is an image."""
    if ending in _NO_PICTURES or ending.endswith("~"):
        return ending
    try:
        with open(path, "rb") as file:
            start = file.read(132)
        if start[128:] == b"DICM":
            return ".dcm"
        if start[4:12] in HEIC:
            return ".heic"
        with pillow().open(path, formats=_BY_CONTENT):
            return None
    except Exception:  # pillow's readers may raise any exception
        return ending or "without an extension"
