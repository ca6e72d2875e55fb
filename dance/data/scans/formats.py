"""Chooses the reader of a scan. Its library is imported only if a folder has such files."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Protocol, cast

from dance.data.common.reading import import_optional
from dance.data.scans.slices import Plane, Scan
from dance.errors import UnavailableError


class Reader(Protocol):
    def describe(self, path: str, channel: int | None, modality: str | None) -> Scan:
        """Raises SkippedScanError for a file that is no scan, and any other error for a damaged one."""

    def read_planes(self, path: str, numbers: Sequence[int], channel: int) -> Iterator[Plane]:
        """Decodes the file once, and yields these slices."""


def is_volume(path: str) -> bool:
    """Returns whether a file is NIfTI."""
    return path.lower().endswith((".nii", ".nii.gz"))


def find_reader(path: str) -> Reader:
    name, library = ("nifti", "nibabel") if is_volume(path) else ("dicom", "pydicom")
    version = import_optional(library, "reading DICOM and NIfTI files").__version__
    if library == "pydicom" and version.startswith(("1.", "2.")):
        raise UnavailableError(f"reading DICOM needs pydicom 3, found {version}: pip install -U pydicom")
    return cast(Reader, import_module(f"dance.data.scans.{name}"))


@contextmanager
def ignore_flaws() -> Iterator[None]:
    """The libraries warn of each tag that departs from the standard, and quote its value."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield
