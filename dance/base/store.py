"""The checkpoint store of `dance.elastic.Checkpoints` and of GAN runs.

A checkpoint is a folder with safetensors files, and a JSON manifest for each rank. The manifest has the
SHA-256 of the rank's files and is written last, so a rank's part exists exactly if its manifest does.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dance.base.files import make_folder, write_atomic

Part = dict[str, Any]  # describes a rank's part of a checkpoint: "step", "run", "rank" and other JSON values


@dataclass(frozen=True)
class CheckpointStore:
    """One layout: folders `STEP-00000120` with manifests `RANK-002.json`, whose numbers have `digits`."""

    step: str
    rank: str
    digits: int

    def folder(self, root: Path, step: int) -> Path:
        return root / f"{self.step}-{step:08d}"

    def manifest(self, folder: Path, rank: int) -> Path:
        return folder / f"{self.rank}-{rank:0{self.digits}d}.json"

    def step_of(self, folder: Path) -> int | None:
        """Returns the step in a folder's name; None if it is not that of a checkpoint."""
        match = re.fullmatch(rf"{self.step}-(\d{{8,}})", folder.name)
        return int(match[1]) if match else None

    def folders(self, root: Path) -> dict[int, Path]:
        """Returns the checkpoints below `root` by step, complete or not, oldest first."""
        found = ((self.step_of(root / name), root / name) for name in _names(root))
        return dict(sorted((step, path) for step, path in found if step is not None and path.is_dir()))

    def ranks(self, folder: Path) -> set[int]:
        """Returns the ranks that have finished writing their part of a checkpoint."""
        matches = (
            re.fullmatch(rf"{self.rank}-(\d{{{self.digits},}})\.json", name) for name in _names(folder)
        )
        return {int(match[1]) for match in matches if match}

    def write(self, folder: Path, rank: int, files: Mapping[str, bytes], manifest: str) -> None:
        """Writes `files` by name, then the manifest, each atomically. Raises DanceError if that fails."""
        make_folder(folder)
        for name, data in files.items():
            write_atomic(folder / name, data)
        write_atomic(self.manifest(folder, rank), manifest.encode())

    def remove(self, folder: Path, rank: int | None = None, *, only_temporary: bool = False) -> None:
        """Removes the files of one rank, or of all; never other files. Several ranks may call it at once."""
        stem = rf"{self.rank}-\d+|.+-[0-9a-f]{{16}}" if rank is None else self.manifest(folder, rank).stem
        pattern = rf"\.?({stem})\.(json|safetensors)(\.\d+\.tmp){'' if only_temporary else '?'}"
        with suppress(OSError):
            # Manifests first, so that a half-removed part does not count.
            for name in sorted(_names(folder), key=lambda name: not name.endswith(".json")):
                if re.fullmatch(pattern, name):
                    (folder / name).unlink(missing_ok=True)
            if not only_temporary:
                folder.rmdir()  # fails while other files are left


def digest_of(data: bytes | bytearray | memoryview) -> str:
    return hashlib.sha256(data).hexdigest()


def read_verified(file: Path, digest: str) -> bytes | None:
    """Returns a file's content; None if it has another SHA-256. Raises OSError if it cannot be read."""
    data = file.read_bytes()
    return data if digest_of(data) == digest else None


def all_parts(
    own: Sequence[Part], exchange: Callable[[dict[str, Any]], Sequence[Mapping[str, Any]]]
) -> dict[tuple[int, str], dict[int, Part]]:
    """Returns the parts that any rank can read, by (step, run) and rank, newest first and equal at all ranks.

    own: the parts that this rank can read. exchange: returns the JSON values of all ranks.
    """
    found: dict[tuple[int, str], dict[int, Part]] = {}
    parts = [part for each in exchange({"parts": own}) for part in each["parts"]]
    for part in sorted(parts, key=lambda part: part["rank"]):
        found.setdefault((part["step"], part["run"]), {})[part["rank"]] = part
    return dict(sorted(found.items(), reverse=True))


def _names(folder: Path) -> list[str]:
    with suppress(OSError):
        return os.listdir(folder)
    return []
