"""The files of a folder that `dance sample` has written: plain, by class, or in nnU-Net's layout."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from dance.base.files import explain_write_errors, write_file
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

    def move(self, samples: Collection[str], target: Path) -> DrawnSet:
        """Moves samples with their masks into a folder whose parent is private, and returns the rest."""
        names = {*samples, *map(_name_mask, samples)} & self.digests.keys()
        rest = DrawnSet(self.root, {name: x for name, x in self.digests.items() if name not in names})
        for name in names:
            with explain_write_errors(target / name):
                target.parent.mkdir(0o700, exist_ok=True)
                (target / name).parent.mkdir(parents=True, exist_ok=True)
        if (self.root / _DATASET).exists():
            rest._renew_tables()
        for name in names:
            with explain_write_errors(self.root / name):
                shutil.move(self.root / name, target / name)
        return rest

    def _renew_tables(self) -> None:
        cases = {_name_case(name) for name in self.samples}
        with reading(self.root / _DATASET, "draw the set again"):
            tables = {_DATASET: json.loads(read_text(self.root / _DATASET)) | {"numTraining": len(cases)}}
        if (self.root / _CASES).exists():
            with reading(self.root / _CASES, "draw the set again"):
                rows = json.loads(read_text(self.root / _CASES))
                tables[_CASES] = {case: row for case, row in rows.items() if case in cases}
        for name, table in tables.items():
            write_file(self.root / name, json.dumps(table, indent=1).encode())


def _list_files(root: Path) -> list[str]:
    """Leaves out the set's texts, and what file managers add."""
    names = []
    for folder, _, files in os.walk(root, followlinks=True):
        own_files = [
            file for file in files if file.lower() not in _SYSTEM_FILES and not file.startswith("._")
        ]
        names += [Path(folder, file).relative_to(root).as_posix() for file in own_files]
    return sorted(set(names).difference((CARD, _DATASET, _CASES)))


def _name_case(sample: str) -> str:
    return PurePosixPath(sample).stem.removesuffix("_0000")


def _name_mask(sample: str) -> str:
    """Returns an empty name outside of nnU-Net's layout."""
    if not sample.startswith(f"{_IMAGES}/"):
        return ""
    return f"{_MASKS}/{_name_case(sample)}{PurePosixPath(sample).suffix}"
