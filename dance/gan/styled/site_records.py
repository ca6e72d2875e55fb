"""What a site remembers of its images and settings. The record stays at the site."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path

from dance.data.common.reading import reading
from dance.data.sites.folder_index import FolderIndex, IndexedImage
from dance.data.sites.held_out import group_by_patient, restore_earlier_split

_PRIVATE = "private"
_READ_NBYTES = 4096


@dataclass(frozen=True)
class Record:
    num_files: int
    digests: list[str]
    settings: dict[str, object]
    trained: list[str]  # the digests of all files that the run has trained on
    has_earlier_split: bool  # that of version 0.13, which did not record those files


def digest_images(images: Iterable[IndexedImage]) -> dict[str, str]:
    """Digests the start and the middle of each file, so that moving or renaming it changes nothing."""
    digests = {}
    for path in {image.page.path for image in images}:
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            nbytes = os.fstat(file.fileno()).st_size
            parts = [os.pread(file.fileno(), _READ_NBYTES, offset) for offset in (0, nbytes // 2)]
            digests[path] = hashlib.blake2b(b"".join(parts), digest_size=8).hexdigest()
    return digests


def keep_training_side(index: FolderIndex, run: Path, run_number: int, site_number: int) -> FolderIndex:
    """Holds no patient out on whom the run has trained, before images were added, removed or moved."""
    record = find_record(run, run_number, site_number)
    if record is None:
        return index
    if record.has_earlier_split:
        index = restore_earlier_split(index)
    images = [*index.train, *index.test]
    digests = set(record.trained)
    paths = frozenset(path for path, digest in digest_images(images).items() if digest in digests)
    trained: set[IndexedImage] = set()
    for part in filter(None, (index.train, index.test)):
        for group in group_by_patient(part, index)[0].values():
            if any(image.page.path in paths for image in group):
                trained.update(group)
    return replace(
        index,
        train=[*index.train, *(image for image in index.test if image in trained)],
        test=[image for image in index.test if image not in trained],
        held_out=index.held_out and index.held_out - trained,
        trained_paths=paths,
    )


def read_settings(run: Path, run_number: int, site_number: int) -> dict[str, object]:
    """Returns a site's flags, if it has trained with this folder or with the one above its `best`."""
    record = find_record(run, run_number, site_number)
    return record.settings if record else {}


def list_recorded_settings(run: Path) -> list[dict[str, object]]:
    """Returns the flags of each site that has trained with this folder."""
    return [read_record(path).settings for path in Path(run, _PRIVATE).glob("????????-[0-9]*.json")]


def find_record(run: Path, run_number: int, site_number: int) -> Record | None:
    for path in (locate_record(folder, run_number, site_number) for folder in (run, run.parent)):
        if os.path.exists(path):  # another user may not enter the folder
            return read_record(path)
    return None


def read_record(path: Path) -> Record:
    with reading(path, "remove it"):
        stored = {"trained": [], "has_earlier_split": True} | json.loads(path.read_bytes())
        return Record(*(stored[field.name] for field in fields(Record)))


def locate_record(run: Path, run_number: int, site_number: int) -> Path:
    return Path(run, _PRIVATE, f"{run_number:08x}-{site_number + 1}.json")
