"""The checkpoints of one rank on disk. Ranks may share the folder, and never wait for each other.

FOLDER/gan-step-00000120/rank-0002.safetensors   the packed `Checkpoint`
FOLDER/gan-step-00000120/rank-0002.json          its version and SHA-256
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from dance.base.files import make_folder
from dance.base.packing import pack, unpack
from dance.base.store import CheckpointStore, digest_of, read_verified
from dance.errors import DanceError
from dance.gan.attached.role import LOG, Position
from dance.gan.attached.sectors import SectorState

_STORE = CheckpointStore("gan-step", "rank", 4)
_VERSION = 1


@dataclass(frozen=True)
class Checkpoint:
    position: Position
    settings: Mapping[str, object]
    exact_nodes: list[int]  # empty unless ``role`` is the role's whole state
    role: Mapping[str, Any]  # at least the tensors and optimizers that this rank trains
    sectors: SectorState
    param_groups: list[list[dict[str, object]]] = field(default_factory=list)  # a remote generator's too
    random: Mapping[str, Any] = field(default_factory=dict)
    objects: Mapping[str, object] = field(default_factory=dict)  # the states of the registered ones
    schedule_units: dict[str, str] = field(default_factory=dict)  # by scheduler: "epoch" or "step"


class CheckpointFiles:
    """Keeps the two newest checkpoints of ``rank``."""

    def __init__(self, root: str | os.PathLike[str], rank: int) -> None:
        self.root = Path(root).expanduser().absolute()
        self._rank = rank
        self._file_name = _STORE.manifest(self.root, rank).with_suffix(".safetensors").name
        self._kept_steps: list[int] = []
        make_folder(self.root)

    def read_newest(self) -> Checkpoint | None:
        """Skips damaged checkpoints with a warning. Raises DanceError if all are damaged."""
        folders = self._list_folders()
        for step, folder in reversed(folders.items()):
            checkpoint = self._read(folder)
            if checkpoint is not None:
                self._kept_steps = [earlier for earlier in folders if earlier <= step][-2:]
                return checkpoint
            LOG.warning(f"dance.gan: the checkpoint {folder / self._file_name} is damaged, and is skipped")
        if folders:
            raise DanceError(
                f"attach: all checkpoints of rank {self._rank} in {self.root} are damaged; restore them, or "
                "pass an empty folder at this rank"
            )
        return None

    def write(self, checkpoint: Checkpoint) -> None:
        """Raises DanceError if the disk refuses; the earlier checkpoints then stay."""
        step = checkpoint.position.step
        data = pack({**vars(checkpoint), "position": asdict(checkpoint.position)}, "attach: checkpoint")
        manifest = json.dumps({"version": _VERSION, "sha256": digest_of(data)})
        _STORE.write(_STORE.folder(self.root, step), self._rank, {self._file_name: data}, manifest)
        self._kept_steps = sorted({*self._kept_steps, step})[-2:]
        for old_step, folder in _STORE.folders(self.root).items():
            if old_step < step and old_step not in self._kept_steps:
                _STORE.remove(folder, self._rank)

    def _list_folders(self) -> dict[int, Path]:
        folders = _STORE.folders(self.root)
        return {step: folder for step, folder in folders.items() if self._rank in _STORE.ranks(folder)}

    def _read(self, folder: Path) -> Checkpoint | None:
        data = None
        with suppress(OSError, ValueError, KeyError, TypeError):
            manifest = json.loads(_STORE.manifest(folder, self._rank).read_bytes())
            data = read_verified(folder / self._file_name, manifest["sha256"])
        if data is None:
            return None
        if manifest.get("version") != _VERSION:
            raise DanceError(f"attach: {folder} has version {manifest.get('version')!r}; upgrade dance")
        fields = unpack(bytearray(data))
        position = Position(**fields.pop("position"))
        return Checkpoint(position, **fields)
