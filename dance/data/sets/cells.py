"""White blood cells of three laboratories, cropped from the TXL-PBC dataset, with a folder for each."""

from __future__ import annotations

import hashlib
import io
import shutil
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, NamedTuple
from zipfile import ZipFile

from dance.base.progress import track_progress
from dance.data.common.picture import import_pillow
from dance.data.sets.archives import ArchiveFiles, download_archive
from dance.data.sets.white_cells import Cell, cut_square

if TYPE_CHECKING:
    from PIL.Image import Image

NAME = "cells"
TITLE = "1,172 white blood cells of three laboratories, in a folder each; for dance fit"
SITES = ("barcelona", "raabin", "bccd")
URL = "https://codeload.github.com/lugan113/TXL-PBC_Dataset/zip/056d09e45403f4d1321b99cdb2cfcc3eb605edcf"
CONTENT_SHA256 = "1dad397a84c0d9a23a1d9acae852eecba57dfcf9cca66f2576f77f5507e899b9"
CREDITS = """\
Cropped from TXL-PBC by Lu Gan and Xi Li (arXiv:2407.13214), who annotated the cells, and publish the
collection under the MIT licence at https://github.com/lugan113/TXL-PBC_Dataset. Its images come from:
  barcelona  PBC, https://pubmed.ncbi.nlm.nih.gov/32346559/
  raabin     Raabin-WBC, https://raabindata.com/raabin-health-database/
  bccd       BCCD, https://github.com/Shenggan/BCCD_Dataset
The laboratory of each image is inferred from its size.
"""
SUFFIXES = (".jpg", ".txt")  # of the files that the digest covers
_ARCHIVE = "TXL-PBC.zip"
_LICENSE = "LICENSE.txt"
_WHITE_CELL = "0"  # the class of its boxes
_MAX_SIDE = 256


class _Camera(NamedTuple):
    site: str
    crop_side: int  # equal for all of its images, so that cells keep their relative sizes


# Images of 416 pixels are resized ones of BCCD, and are left out.
_CAMERA_BY_WIDTH = {
    360: _Camera("barcelona", 220),
    366: _Camera("barcelona", 220),
    575: _Camera("raabin", 400),
    640: _Camera("bccd", 340),
}


def fetch_cells(folder: Path, show_progress: bool) -> None:
    """Adds the laboratories that ``folder`` lacks. Each appears whole or not at all."""
    missing_sites = [site for site in SITES if not (folder / site).is_dir()]
    if not missing_sites:
        return
    archive_path = folder / _ARCHIVE
    download_archive(NAME, URL, CONTENT_SHA256, archive_path, SUFFIXES, show_progress)
    staging = folder / ".cropping"
    with ZipFile(archive_path) as archive:
        files = ArchiveFiles(archive)
        _crop_all(files, staging, show_progress)
        (folder / _LICENSE).write_bytes(files.read(_LICENSE))
    (folder / "CREDITS.txt").write_text(CREDITS)
    for site in missing_sites:
        (staging / site).rename(folder / site)
    shutil.rmtree(staging)
    archive_path.unlink()


def _crop_all(archive: ArchiveFiles, folder: Path, show_progress: bool) -> None:
    members = [member for member in archive.paths if member.endswith(".jpg")]
    digests = set()  # the collection has some images twice
    for member in track_progress(members, len(members), "cropping cells") if show_progress else members:
        image = import_pillow().open(io.BytesIO(archive.read(member)))
        camera = _CAMERA_BY_WIDTH.get(image.width)
        if camera is None:
            continue
        boxes = archive.read(member.replace("images/", "labels/", 1).removesuffix(".jpg") + ".txt").decode()
        cell = _crop_cell(image, boxes, camera.crop_side)
        if cell is None:
            continue
        digest = hashlib.sha256(cell.tobytes()).digest()
        if digest not in digests:
            digests.add(digest)
            (folder / camera.site).mkdir(parents=True, exist_ok=True)
            cell.save(
                folder / camera.site / f"{len(digests):04d}-{PurePosixPath(member).stem}.png",
                compress_level=1,
            )


def _crop_cell(image: Image, boxes: str, side: int) -> Image | None:
    """Returns a square around the most central white cell, unless that lies at the image's edge.

    Each line of ``boxes`` has a class, and then a centre and a size as shares of the image.
    """
    rows = [line.split() for line in boxes.splitlines()]
    centres = [(float(row[1]), float(row[2])) for row in rows if row[:1] == [_WHITE_CELL]]
    if not centres:
        return None
    x, y = min(centres, key=lambda shares: sum(abs(share - 0.5) for share in shares))
    cell = cut_square(Cell(image.convert("RGB"), 0, side, (x * image.width, y * image.height)))
    if cell is not None:
        cell.thumbnail((_MAX_SIDE, _MAX_SIDE), import_pillow().Resampling.LANCZOS)
    return cell
