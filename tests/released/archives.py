"""Archives without owners and times, so that they say nothing about the machine that wrote them."""

from __future__ import annotations

import tarfile
from pathlib import Path


def pack(folder: Path, path: Path) -> None:
    with tarfile.open(path, "w:xz", preset=8) as archive:  # its window finds the repeats within a run
        for file in sorted(folder.rglob("*")):
            if file.is_file() and "__pycache__" not in file.parts:
                member = tarfile.TarInfo(str(file.relative_to(folder)))
                member.size = file.stat().st_size
                with file.open("rb") as content:
                    archive.addfile(member, content)


def unpack(path: Path, folder: Path) -> None:
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(folder)
