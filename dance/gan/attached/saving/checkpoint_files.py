"""The checkpoints of one rank on disk. Ranks may share the folder, and never wait for each other.

FOLDER/gan-step-00000120/rank-0002.safetensors   the packed `Checkpoint`
FOLDER/gan-step-00000120/rank-0002.json          the manifest: its version and SHA-256
FOLDER/privacy-rank-0002.json                    the history of Opacus' accountants, after every step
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
from dance.base.store import CheckpointStore, hash_bytes, read_verified
from dance.batch_norm import NormState
from dance.errors import DanceError
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.modes import Hyperparameters
from dance.gan.attached.base.role import LOG, Position
from dance.gan.attached.saving.migration import convert_checkpoint
from dance.gan.attached.saving.script_settings import ScriptSettings
from dance.gan.noise.sectors import SectorState
from dance.state.random_state import RandomState

_STORE = CheckpointStore(folder_prefix="gan-step", manifest_prefix="rank", rank_digits=4)
_VERSION = 1
_NUM_KEPT = 2


@dataclass(frozen=True)
class Checkpoint:
    """The contents of one file. The names of the fields are the stored keys.

    Attributes:
        position: The epoch, step and batch at which it was saved.
        settings: The options of `attach` and the shapes of the tensors.
        exact_nodes: The ranks with which it resumes bit for bit; empty if it has only the networks.
        role: The networks and optimizers that this rank trains. With ``exact_nodes`` it also has the state of
            the rank's communication.
        sectors: The division of the noise of `AttachedGan.randn` among the ranks.
        param_groups: The hyperparameters of every optimizer, even if its network is at another rank.
        random: The states of the global random number generators.
        objects: The state dicts of the schedulers and the registered objects, by name.
        paces: The fields of each scheduler's `Pace`, by name.
        has_all_schedulers: Whether ``objects`` has the schedulers that were not registered; since 0.14.
        script: The settings that the script began with; None in older checkpoints.
        batch_counts: The numbers of batches of the loaders whose length is wrong.
        method: The fields of the `Method`.
        offsets: The state of BatchNorm over all sites; None if the run had no such state.
        constant_buffers: The indices of the discriminator's buffers that never changed; None before 0.11.
    """

    position: Position
    settings: Mapping[str, object]
    exact_nodes: list[int]
    role: State
    sectors: SectorState
    param_groups: list[Hyperparameters] = field(default_factory=list)
    random: RandomState = field(default_factory=dict)
    objects: Mapping[str, object] = field(default_factory=dict)
    paces: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    has_all_schedulers: bool = False
    script: ScriptSettings | None = None
    batch_counts: dict[str, int] = field(default_factory=dict)
    method: Mapping[str, object] = field(default_factory=dict)
    offsets: NormState | None = None
    constant_buffers: list[int] | None = None


class CheckpointFiles:
    """Keeps the two newest checkpoints of ``rank``."""

    def __init__(self, root: str | os.PathLike[str], rank: int) -> None:
        self.root = Path(root).expanduser().absolute()
        self._rank = rank
        self._file_name = _STORE.manifest_path(self.root, rank).with_suffix(".safetensors").name
        self.ledger_path = self.root / f"privacy-rank-{rank:04d}.json"
        self._kept_steps: list[int] = []
        make_folder(self.root)

    def read_newest(self) -> Checkpoint | None:
        """Returns the newest intact checkpoint, or None if this rank has saved none.

        It skips damaged checkpoints with a warning, and raises DanceError if all are damaged.
        """
        folders = self._list_folders()
        for step, folder in reversed(folders.items()):
            checkpoint = self._read(folder)
            if checkpoint is not None:
                self._kept_steps = [saved_step for saved_step in folders if saved_step <= step][-_NUM_KEPT:]
                return checkpoint
            LOG.warning(f"dance.gan: the checkpoint {folder / self._file_name} is damaged, and is skipped")
        if folders:
            raise DanceError(
                f"attach: all checkpoints of rank {self._rank} in {self.root} are damaged; restore them, or "
                "pass an empty folder at this rank"
            )
        return None

    def has_several_ranks(self) -> bool:
        """Returns whether the checkpoints are of a run with other ranks than this one."""
        folders = _STORE.list_folders(self.root).values()
        if any(_STORE.list_ranks(folder) - {self._rank} for folder in folders):
            return True
        checkpoint = self.read_newest()  # each rank may have a folder of its own
        return checkpoint is not None and bool(checkpoint.sectors["weights"].keys() - {self._rank})

    def write(self, checkpoint: Checkpoint) -> None:
        """Writes ``checkpoint``, and deletes this rank's outdated ones.

        It raises DanceError if the disk refuses; the earlier checkpoints then stay.
        """
        step = checkpoint.position.step
        fields = {**vars(checkpoint), "position": asdict(checkpoint.position)}
        if checkpoint.script is not None:
            fields["script"] = asdict(checkpoint.script)
        data = pack(fields, "attach: checkpoint")
        manifest = json.dumps({"version": _VERSION, "sha256": hash_bytes(data)})
        _STORE.write(_STORE.folder_path(self.root, step), self._rank, {self._file_name: data}, manifest)
        self._kept_steps = sorted({*self._kept_steps, step})[-_NUM_KEPT:]
        for old_step, folder in _STORE.list_folders(self.root).items():
            if old_step < step and old_step not in self._kept_steps:
                _STORE.remove(folder, self._rank)

    def clear(self) -> None:
        for folder in self._list_folders().values():
            _STORE.remove(folder, self._rank)

    def _list_folders(self) -> dict[int, Path]:
        """Returns the folders that have a checkpoint of this rank, by step, in ascending order."""
        folders = _STORE.list_folders(self.root)
        return {step: folder for step, folder in folders.items() if self._rank in _STORE.list_ranks(folder)}

    def _read(self, folder: Path) -> Checkpoint | None:
        """Returns this rank's checkpoint in ``folder``, or None if it is unreadable or corrupt."""
        data = None
        with suppress(OSError, ValueError, KeyError, TypeError):
            manifest = json.loads(_STORE.manifest_path(folder, self._rank).read_bytes())
            data = read_verified(folder / self._file_name, manifest["sha256"])
        if data is None:
            return None
        if manifest.get("version") != _VERSION:
            raise DanceError(f"attach: {folder} has version {manifest.get('version')!r}; upgrade dance")
        fields = convert_checkpoint(unpack(bytearray(data)))
        position = Position(**fields.pop("position"))
        if fields.get("script") is not None:
            fields["script"] = ScriptSettings(**fields["script"])
        return Checkpoint(position, **fields)
