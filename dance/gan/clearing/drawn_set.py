"""The files of a folder that `dance sample` has written: plain, by class, or in nnU-Net's layout."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from dance.base.changes import LOCK, Change
from dance.base.files import write_file
from dance.base.progress import track_progress
from dance.base.read_text import read_text
from dance.data.common.download import compute_sha256
from dance.data.common.reading import reading
from dance.gan.fitting.card import CARD

MAX_SAMPLES = 100_000
_SUFFIXES = (".png", ".tif", ".tiff", ".jpg", ".jpeg", ".bmp", ".webp")
_IMAGES = "imagesTr"
_MASKS = "labelsTr"
_DATASET = "dataset.json"
_CASES = "cases.json"
_DRAWN_NAME = re.compile(r"([^/]+/)?\d{4,}\.(png|tif)|imagesTr/site\d+_\d{5,}_0000\.(png|tif)")
_SYSTEM_FILES = (".ds_store", "thumbs.db", "desktop.ini")


@dataclass(frozen=True)
class DrawnSet:
    root: Path
    digests: Mapping[str, str]  # of the samples and their masks, by their paths below the root

    @staticmethod
    def read(root: Path) -> DrawnSet:
        """Raises ValueError for any file that no test would see."""
        if not root.is_dir():
            problem = "is a file" if root.exists() else "does not exist"
            raise ValueError(f"{root} {problem}; give a folder, as `dance sample --out drawn` writes it")
        names = _list_files(root)
        if strays := [name for name in names if not name.lower().endswith(_SUFFIXES)]:
            raise ValueError(
                f"{root / strays[0]} is no picture, and cannot be checked; move it out of the set"
            )
        count = len(DrawnSet(root, dict.fromkeys(names, "")).samples)
        if not 0 < count <= MAX_SAMPLES:
            raise ValueError(f"{root} has {count:,} samples; draw a set of 1 to {MAX_SAMPLES:,}")
        digests = {}
        for name in track_progress(names, len(names), "digesting the set"):
            with reading(root / name):
                digests[name] = compute_sha256(root / name)
        return DrawnSet(root, digests)

    @property
    def samples(self) -> list[str]:
        masks = {_name_mask(name) for name in self.digests}
        return [name for name in self.digests if name not in masks]

    @property
    def digest(self) -> str:
        return hashlib.sha256(json.dumps(self.digests, sort_keys=True).encode()).hexdigest()

    @property
    def has_drawn_names(self) -> bool:
        """Whether all samples are named as `dance sample` names them."""
        return all(map(_DRAWN_NAME.fullmatch, self.samples))

    def leave_out(self, samples: Collection[str]) -> DrawnSet:
        """Returns the set without these samples and their masks."""
        names = {*samples, *map(_name_mask, samples)}
        return DrawnSet(self.root, {name: x for name, x in self.digests.items() if name not in names})

    def reduce_to(self, rest: DrawnSet, change: Change, aside: Path) -> list[str]:
        """Moves all other files into ``aside``. Returns the subfolders that go too, as none may be empty."""
        paths = {self.root / name for name in self.digests.keys() - rest.digests.keys()}
        for path in sorted(paths):
            copy_path = aside / path.relative_to(self.root)
            copy_path.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy_path)
        folders = {x for x in {path.parent for path in paths} if paths.issuperset(x.iterdir())}
        for path in sorted(folders | {path for path in paths if path.parent not in folders}):
            change.remove(path)
        if paths and (self.root / _DATASET).is_file():
            rest._renew_tables(change)
        return sorted(folder.name for folder in folders)

    def _renew_tables(self, change: Change) -> None:
        cases = {_name_case(name) for name in self.samples}
        with reading(self.root / _DATASET, "draw the set again"):
            tables = {_DATASET: json.loads(read_text(self.root / _DATASET)) | {"numTraining": len(cases)}}
        if (self.root / _CASES).is_file():
            with reading(self.root / _CASES, "draw the set again"):
                rows = json.loads(read_text(self.root / _CASES))
                tables[_CASES] = {case: row for case, row in rows.items() if case in cases}
        for name, table in tables.items():
            write_file(change.add(self.root / name, replaces=True), json.dumps(table, indent=1).encode())


def _list_files(root: Path) -> list[str]:
    """Leaves out the set's texts, and what file managers add."""
    names = []
    for folder, _, files in os.walk(root, followlinks=True):
        own_files = [
            file for file in files if file.lower() not in _SYSTEM_FILES and not file.startswith("._")
        ]
        names += [Path(folder, file).relative_to(root).as_posix() for file in own_files]
    return sorted(set(names).difference((CARD, _DATASET, _CASES, LOCK)))


def _name_case(sample: str) -> str:
    return PurePosixPath(sample).stem.removesuffix("_0000")


def _name_mask(sample: str) -> str:
    """Returns an empty name outside of nnU-Net's layout."""
    if not sample.startswith(f"{_IMAGES}/"):
        return ""
    return f"{_MASKS}/{_name_case(sample)}{PurePosixPath(sample).suffix}"
