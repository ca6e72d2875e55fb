"""Scans a folder and those below it: lists the images by name, and counts the other files by type.

Links are followed. Hidden and system folders are left out.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from dance.data.common.images import format_count, shorten_name
from dance.data.common.pages import is_heic
from dance.data.common.picture import import_pillow
from dance.data.common.reading import reading
from dance.errors import DanceError

# Larger folders are refused: high enough for real datasets, low enough to fail quickly.
MAX_FILES = 5_000_000
MAX_DEPTH = 100
# File name or suffix of the privacy ledger. It is ignored, so that writing it does not change the dataset.
LEDGER = "privacy.json"
# Folders and files that operating systems and programs create. They are skipped, as are dotfiles.
_SYSTEM = (
    "@eadir @tmp @recycle @recently-snapshot #recycle #snapshot __macosx $recycle.bin lost+found thumbs.db "
    "ehthumbs.db desktop.ini"
)
_SYSTEM_NAMES = {*_SYSTEM.split(), "system volume information", "icon\r"}
# Formats that pillow registers but cannot decode, or only with external programs.
_UNDECODABLE_FORMATS = {"BUFR", "GRIB", "HDF5", "MPEG", "WMF", "EPS"}
# Recognised by their first bytes, whatever the file is called.
_SNIFFED_FORMATS = ("JPEG", "PNG", "GIF", "WEBP", "TIFF", "BMP", "AVIF", "JPEG2000")
_CAMERA_RAW_SUFFIXES = ".3fr .arw .cr2 .cr3 .dng .erf .nef .nrw .orf .pef .raf .raw .rw2 .srw"
_SCAN_SUFFIXES = (".dcm", ".dicom", ".ima", ".nii", ".nii.gz")
# Image formats that need a plugin or a conversion.
_REMEDIES = {
    ".heic .heif .hif": "pip install pillow-heif",
    " ".join((*_SCAN_SUFFIXES, ".mha", ".nrrd")): "save them as PNG or TIFF",
    _CAMERA_RAW_SUFFIXES: "export them as JPEG or TIFF",
    ".svg .svgz .eps .ps .ai .pdf .wmf .emf": "render them as PNG",
    ".mp4 .mov .avi .mkv .webm .m4v .mpg .mpeg .3gp .wmv": "save their frames as PNG",
    ".jxl .exr .hdr .xcf .svs .ndpi .czi .nd2": "save them as PNG or TIFF",
}
_REMEDY_BY_SUFFIX = {suffix: remedy for suffixes, remedy in _REMEDIES.items() for suffix in suffixes.split()}
# Extensions of files that are never opened: sidecar files, backups, partial downloads, and TIFF-like formats
# (camera raw, slide scans) that pillow would read as a thumbnail or a huge image.
_SKIPPED_SUFFIXES = {
    *(".txt", ".json", ".xml", ".csv", ".npy", ".npz"),
    *(".bak", ".old", ".orig", ".tmp", ".part", ".crdownload"),
    *(*_CAMERA_RAW_SUFFIXES.split(), ".svs", ".ndpi"),
}
_HIDDEN_FOLDERS = "hidden or system folders"
_BROKEN_LINKS = "broken links"
_MAX_TYPES_IN_MESSAGE = 5
_DICOM_PREAMBLE_NBYTES = 128
_DICOM_MAGIC = b"DICM"
# Without a preamble, a file begins with an early tag of group 2 or 8, and a type or a short length.
_BARE_DICOM = re.compile(rb"[\x02\x08]\x00[\x00-\x20]\x00([A-Z]{2}|[\x00-\xff]\x00\x00\x00)")


@dataclass
class Folder:
    """A scanned folder.

    Attributes:
        files: The sorted names of its images.
        folders: Its sub-folders, sorted by name.
        left_out: The numbers of its files that are not read, by extension or description.
        scans: The types of its DICOM and NIfTI files, by name. They also count as left out.
    """

    path: str
    files: list[str] = field(default_factory=list)
    folders: dict[str, Folder] = field(default_factory=dict)
    left_out: Counter[str] = field(default_factory=Counter)
    scans: dict[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return os.path.basename(self.path)

    @cached_property
    def num_images(self) -> int:
        """The number of images here and below."""
        return len(self.files) + sum(folder.num_images for folder in self.folders.values())

    @cached_property
    def may_be_a_class(self) -> bool:
        """Whether it holds images, even unreadable ones, or nothing: an empty class keeps its index.

        It is false for a folder that only holds other files, such as texts or tables.
        """
        if self.num_images > 0:
            return True
        file_types = set(self.count_left_out()) - {_HIDDEN_FOLDERS}
        if not file_types:
            return True
        return _BROKEN_LINKS in file_types or any(suffix in _REMEDY_BY_SUFFIX for suffix in file_types)

    def iterate_images(self) -> Iterator[str]:
        """Yields the paths of all images here and below, in order of their names."""
        for name in sorted([*self.files, *self.folders]):
            if name in self.folders:
                yield from self.folders[name].iterate_images()
            else:
                yield os.path.join(self.path, name)

    def count_left_out(self) -> Counter[str]:
        """Returns the numbers of files here and below that are not read, by extension."""
        total = self.left_out.copy()
        for folder in self.folders.values():
            total.update(folder.count_left_out())
        return total


def iterate_scans(folder: Folder) -> Iterator[str]:
    """Yields the paths of the DICOM and NIfTI files here and below."""
    yield from (os.path.join(folder.path, name) for name in folder.scans)
    for child in folder.folders.values():
        yield from iterate_scans(child)


def select_files(folder: Folder, paths: Collection[str]) -> Folder:
    """Returns a copy whose images are these pictures and scans, without the folders that this empties."""
    names = sorted(
        name for name in (*folder.files, *folder.scans) if os.path.join(folder.path, name) in paths
    )
    result = Folder(folder.path, names, left_out=folder.left_out - Counter(folder.scans.values()))
    for name, child in folder.folders.items():
        new_child = select_files(child, paths)
        had_images = any(child.iterate_images()) or any(iterate_scans(child))
        if any(new_child.iterate_images()) or not had_images:
            result.folders[name] = new_child
        else:
            result.left_out += new_child.count_left_out()
    return result


def scan_folder(path: str) -> Folder:
    """Lists a folder and those below it. Raises DanceError for one that cannot be read, or is too large."""
    return _Scanner().scan(path, ancestors=())


def node_folder(path: Path, number: int, alone: bool) -> Path:
    """Returns PATH/node-NUMBER; or PATH, if it has no such folders and the D-Node is alone on its machine."""
    folder = path / f"node-{number}"
    if folder.is_dir():
        return folder
    if alone and path.is_dir() and not any(path.glob("node-*")):
        return path
    raise DanceError(f"partition folders: D-Node {number} has no folder {folder}; put its images there")


def describe_left_out(counts: Counter[str]) -> tuple[str, ...]:
    """Returns counts of files by type as texts, such as "30 .heic (pip install pillow-heif)".

    Types with a remedy come first, then the most frequent ones.
    """
    file_types = sorted(counts, key=lambda key: (key not in _REMEDY_BY_SUFFIX, -counts[key], key))
    texts = []
    for file_type in file_types[:_MAX_TYPES_IN_MESSAGE]:
        text = f"{counts[file_type]:,} {shorten_name(file_type)}"
        if file_type in _REMEDY_BY_SUFFIX:
            text += f" ({_REMEDY_BY_SUFFIX[file_type]})"
        texts.append(text)
    num_others = sum(counts[file_type] for file_type in file_types[_MAX_TYPES_IN_MESSAGE:])
    if num_others:
        texts.append(format_count(num_others, "other"))
    return tuple(texts)


class _Scanner:
    """Scans one tree of folders, and counts its entries against `MAX_FILES`."""

    def __init__(self) -> None:
        self._num_entries = 0

    def scan(self, path: str, ancestors: tuple[tuple[int, int], ...]) -> Folder:
        """Scans a folder. `ancestors` has the device and inode of those above it, to detect link cycles."""
        folder = Folder(path)
        with reading(path):
            status = os.stat(path)
            identity = (status.st_dev, status.st_ino)
            if identity in ancestors:
                return folder
            with os.scandir(path) as listing:
                entries = sorted(listing, key=lambda entry: entry.name)
        self._num_entries += len(entries)
        if len(ancestors) >= MAX_DEPTH:
            raise DanceError(f"{path}: more than {MAX_DEPTH} folders deep; move the images up")
        if self._num_entries > MAX_FILES:
            raise DanceError(f"{path}: more than {MAX_FILES:,} files, links followed; name a smaller folder")

        image_suffixes = _list_image_suffixes()
        for entry in entries:
            try:
                is_folder = entry.is_dir()
                is_file = entry.is_file()
            except OSError:  # a link to itself
                is_folder = False
                is_file = False
            if _is_hidden(entry.name):
                if is_folder:
                    folder.left_out[_HIDDEN_FOLDERS] += 1
            elif is_folder:
                folder.folders[entry.name] = self.scan(entry.path, (*ancestors, identity))
            elif is_file:
                file_type = _detect_non_image_type(entry, image_suffixes)
                if file_type is None:
                    folder.files.append(entry.name)
                else:
                    folder.left_out[file_type] += 1
                if file_type in _SCAN_SUFFIXES:
                    folder.scans[entry.name] = file_type
            elif entry.is_symlink():
                folder.left_out[_BROKEN_LINKS] += 1
        return folder


def is_dicom(path: str) -> bool:
    with open(path, "rb") as file:
        return _starts_dicom(file.read(_DICOM_PREAMBLE_NBYTES + len(_DICOM_MAGIC)))


def _starts_dicom(header: bytes) -> bool:
    return header[_DICOM_PREAMBLE_NBYTES:] == _DICOM_MAGIC or bool(_BARE_DICOM.match(header))


def _is_hidden(name: str) -> bool:
    name = name.lower()
    return name.startswith(".") or name in _SYSTEM_NAMES or name.endswith(LEDGER)


def _list_image_suffixes() -> set[str]:
    """Returns the extensions of all formats that the installed pillow and its plugins can read."""
    pillow = import_pillow()
    format_by_suffix = pillow.registered_extensions()
    readable_formats = set(pillow.OPEN) - _UNDECODABLE_FORMATS
    return {suffix for suffix, name in format_by_suffix.items() if name in readable_formats}


def _detect_non_image_type(entry: os.DirEntry[str], image_suffixes: set[str]) -> str | None:
    """Returns None for an image, by extension or content. For other files it returns the type, as ".txt"."""
    name = entry.name.lower()
    suffix = ".nii.gz" if name.endswith(".nii.gz") else os.path.splitext(name)[1]
    if suffix in image_suffixes:
        return None
    if suffix in _SKIPPED_SUFFIXES or suffix.endswith("~"):
        return suffix
    try:
        with open(entry.path, "rb") as file:
            header = file.read(_DICOM_PREAMBLE_NBYTES + len(_DICOM_MAGIC))
        if _starts_dicom(header):
            return ".dcm"
        if is_heic(header):
            return ".heic"
        with import_pillow().open(entry.path, formats=_SNIFFED_FORMATS):
            return None
    except Exception:  # pillow's readers may raise any exception
        return suffix or "without an extension"
