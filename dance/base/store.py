"""The checkpoint store of `dance.elastic.Checkpoints` and of GAN runs.

A checkpoint is a folder with safetensors files, and a JSON *manifest* for each rank. The manifest has the
SHA-256 of the rank's files and is written last, so a rank has saved exactly if its manifest exists.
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
from dance.errors import DanceError

Part = dict[str, Any]  # describes a rank's part of a checkpoint: "step", "run", "rank" and other JSON values
_MAX_LOST_FOLDERS = 8


@dataclass(frozen=True)
class CheckpointStore:
    """Names, lists, writes and removes checkpoints.

    With the fields ("step", "rank", 3), rank 2 has the manifest `step-00000120/rank-002.json` at step 120.
    """

    folder_prefix: str
    manifest_prefix: str
    rank_digits: int

    def folder_path(self, root: Path, step: int) -> Path:
        """Returns the folder of the checkpoint at ``step``."""
        return root / f"{self.folder_prefix}-{step:08d}"

    def manifest_path(self, folder: Path, rank: int) -> Path:
        """Returns the path of a rank's manifest in the folder of a checkpoint."""
        return folder / f"{self.manifest_prefix}-{rank:0{self.rank_digits}d}.json"

    def parse_step(self, folder: Path) -> int | None:
        """Returns the step in a folder's name; None if it is not that of a checkpoint."""
        match = re.fullmatch(rf"{self.folder_prefix}-(\d{{8,}})", folder.name)
        return int(match[1]) if match else None

    def list_folders(self, root: Path) -> dict[int, Path]:
        """Returns the checkpoints below `root` by step, complete or not, oldest first."""
        checkpoints = []
        for name in _list_names(root):
            folder = root / name
            step = self.parse_step(folder)
            if step is not None and folder.is_dir():
                checkpoints.append((step, folder))
        return dict(sorted(checkpoints))

    def list_ranks(self, folder: Path) -> set[int]:
        """Returns the ranks that have finished writing their part of a checkpoint."""
        pattern = rf"{self.manifest_prefix}-(\d{{{self.rank_digits},}})\.json"
        matches = [re.fullmatch(pattern, name) for name in _list_names(folder)]
        return {int(match[1]) for match in matches if match}

    def write(self, folder: Path, rank: int, files: Mapping[str, bytes], manifest: str) -> None:
        """Writes `files` by name, then the manifest, each atomically. Raises DanceError if that fails."""
        contents = {**files, self.manifest_path(folder, rank).name: manifest.encode()}
        # A rank that is ahead removes old folders, and succeeds with this one while it is still empty.
        for _ in range(_MAX_LOST_FOLDERS):
            try:
                _write_files(folder, contents)
                return
            except DanceError as error:
                if not isinstance(error.__cause__, (FileNotFoundError, FileExistsError)):
                    raise
        _write_files(folder, contents)

    def remove(self, folder: Path, rank: int | None = None) -> None:
        """Removes the files of one rank, or of all; never other files. Several ranks may call it at once."""
        stem = rf"{self.manifest_prefix}-\d+|.+-[0-9a-f]{{16}}"  # named after a rank, or after a digest
        if rank is not None:
            stem = self.manifest_path(folder, rank).stem
        # While it is written, a file has the name .NAME.PID.tmp.
        pattern = rf"\.?({stem})\.(json|safetensors)(\.\d+\.tmp)?"
        with suppress(OSError):
            # Manifests first, so that a half-removed part does not count.
            for name in sorted(_list_names(folder), key=lambda name: not name.endswith(".json")):
                if re.fullmatch(pattern, name):
                    (folder / name).unlink(missing_ok=True)
            folder.rmdir()  # fails while other files are left


def hash_bytes(data: bytes | bytearray | memoryview) -> str:
    return hashlib.sha256(data).hexdigest()


def read_verified(file: Path, digest: str) -> bytes | None:
    """Returns a file's content; None if it has another SHA-256. Raises OSError if it cannot be read."""
    data = file.read_bytes()
    return data if hash_bytes(data) == digest else None


def gather_checkpoint_parts[PartT: Mapping[str, Any]](
    local_parts: Sequence[PartT], all_gather: Callable[[dict[str, Any]], Sequence[Mapping[str, Any]]]
) -> dict[tuple[int, str], dict[int, PartT]]:
    """Returns the parts that any rank can read, by (step, run) and rank, newest first and equal at all ranks.

    Args:
        local_parts: The descriptions (see `Part`) of the parts that this rank can read.
        all_gather: Returns the JSON messages of all ranks.
    """
    parts = []
    for message in all_gather({"parts": local_parts}):
        parts += message["parts"]
    checkpoints: dict[tuple[int, str], dict[int, PartT]] = {}
    for part in sorted(parts, key=lambda part: part["rank"]):
        parts_by_rank = checkpoints.setdefault((part["step"], part["run"]), {})
        parts_by_rank[part["rank"]] = part
    return dict(sorted(checkpoints.items(), reverse=True))


def _write_files(folder: Path, contents: Mapping[str, bytes]) -> None:
    make_folder(folder)
    for name, data in contents.items():
        write_atomic(folder / name, data)


def _list_names(folder: Path) -> list[str]:
    with suppress(OSError):
        return os.listdir(folder)
    return []
