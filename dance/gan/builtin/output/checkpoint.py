"""The files of a run's finished generators, in their layout of `dance.base.store`. Nothing is pickled.

Node 0 writes them. Up to version 0.13 every node had such files, and resumed from them.

FOLDER/round-00000040/node-000.safetensors     the node's tensors
FOLDER/round-00000040/node-000.json            length and SHA-256 of that file, and the node's other state

The JSON file is the manifest; its field "check" is the SHA-256 of its other fields. A node's two files are
its part of a round.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from dance.base.store import CheckpointStore, hash_bytes, read_verified
from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.output.migration import migrate_meta

if TYPE_CHECKING:
    import torch

_FORMAT = 1
GENERATOR_ONLY = "generator_only"  # in `meta`: it has no training state to resume
STORE = CheckpointStore("round", "node", 3)
nodes_of = STORE.list_ranks


class _Manifest(TypedDict):
    """A manifest without its "check". Earlier ones have further fields."""

    format: int
    node: int
    round: int
    meta: dict[str, Any]
    num_bytes: int
    sha256: str


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """The saved state of one node: tensors by name (on the CPU), other values, and rounds done."""

    tensors: dict[str, torch.Tensor]
    meta: dict[str, Any]
    round: int


def save(
    folder: Path,
    node_id: int,
    tensors: Mapping[str, torch.Tensor],
    meta: Mapping[str, Any],
    *,
    round: int,
    keep: int = 3,
) -> Path:
    """Writes a node's state after `round` rounds below `folder`, and returns the folder of that round.

    It keeps this node's parts of the `keep` newest rounds up to this one, and those of all other nodes.
    `meta` has JSON values; infinity and NaN are kept, so that no statistic can prevent a save.
    """
    from safetensors.torch import save as to_bytes

    if keep < 1:
        raise ValueError(f"checkpoint: expected to keep at least 1 round, got {keep}")
    target = STORE.folder_path(folder, round)
    # A copy each: safetensors refuses tensors that share memory, which views of one flat vector do.
    payload = to_bytes({name: tensor.detach().cpu().clone().contiguous() for name, tensor in tensors.items()})
    manifest = _Manifest(
        format=_FORMAT,
        node=node_id,
        round=round,
        meta=dict(meta),
        num_bytes=len(payload),
        sha256=hash_bytes(payload),
    )
    try:
        text = json.dumps(manifest, sort_keys=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"checkpoint: meta must be JSON values ({error})") from error
    text = json.dumps({**manifest, "check": hash_bytes(text.encode())}, sort_keys=True, indent=1)
    STORE.write(target, node_id, {_tensor_file(target, node_id).name: payload}, text)
    kept = [path for path in rounds(folder, node_id) if round_of(path) <= round][-keep:]
    for path in STORE.list_folders(folder).values():
        STORE.remove(path, node_id, only_temporary=path in kept)
    return target


def load(path: Path, node_id: int) -> Checkpoint:
    """Reads a node's state from the folder of a round. Raises DanceError that names a missing or bad file."""
    from safetensors import SafetensorError
    from safetensors.torch import load as from_bytes

    file = _tensor_file(path, node_id)
    try:
        manifest = _read_manifest(STORE.manifest_path(path, node_id), node_id)
        payload = read_verified(file, manifest["sha256"])
        if payload is None:
            raise _corruption_error(
                file, f"does not have the {manifest['num_bytes']} bytes that were written"
            )
        tensors = from_bytes(payload)
    except FileNotFoundError as error:
        remedy = "restore it, or start without --resume"
        raise DanceError(f"checkpoint {error.filename} is missing; {remedy}") from error
    except OSError as error:
        name = error.filename or path
        raise DanceError(f"checkpoint {name} cannot be read: {error.strerror}; check the disk") from error
    except (SafetensorError, ValueError, KeyError, struct.error) as error:
        raise _corruption_error(file, f"is no safetensors file ({error})") from error
    meta = migrate_meta(manifest["meta"], path)
    return Checkpoint(tensors=tensors, meta=meta, round=manifest["round"])


def rounds(path: Path, node_id: int = HUB) -> list[Path]:
    """Returns the rounds with a node's part, oldest first, in a run's folder, its checkpoints or a round."""
    folders = [path]
    if STORE.parse_step(path) is None:
        folders = list((STORE.list_folders(path / "checkpoints") or STORE.list_folders(path)).values())
    return [folder for folder in folders if node_id in nodes_of(folder)]


def latest(path: Path, node_id: int = HUB) -> Path | None:
    """Returns the newest of `rounds`, or None if there is none."""
    folders = rounds(path, node_id)
    return folders[-1] if folders else None


def find(path: Path, node_id: int = HUB) -> Path:
    """Returns the newest of `rounds`. Raises DanceError with the remedy if there is none."""
    folder = latest(path, node_id)
    if folder is None:
        problem = "holds no complete checkpoint" if path.exists() else "does not exist"
        raise DanceError(
            f"resume: {path} {problem}; give the --out folder of a run that wrote checkpoints "
            "(round-*/node-*.json), or start without --resume"
        )
    return folder


def find_earlier_node(config: RunConfig, node_id: int) -> int:
    """Returns a node's number up to version 0.13, when each of several generators had a node of its own."""
    return node_id if node_id == HUB else node_id + config.g_nodes - 1


def config_of(path: Path, saved: Checkpoint) -> RunConfig:
    """Returns the settings of the checkpoint in the folder `path`."""
    if saved.meta["config"] is None:
        raise DanceError(
            f"{path.parent.parent / 'config.json'} is damaged or missing; restore it, or start a new run"
        )
    return RunConfig.from_json(reveal_data(saved.meta["config"], path))


def newest_readable(path: Path, node_id: int = HUB, tell: Callable[[str], None] = lambda _: None) -> Path:
    """Returns the newest intact one of `rounds`, and tells of later ones. Raises DanceError if none is."""
    oldest, *others = rounds(path, node_id) or [find(path, node_id)]
    for folder in reversed(others):
        try:
            load(folder, node_id)
            return folder
        except DanceError as error:
            tell(f"{str(error).partition(';')[0]}; resuming from the round before it")
    load(oldest, node_id)
    return oldest


def round_of(path: Path) -> int:
    number = STORE.parse_step(path)
    if number is None:
        raise ValueError(f"{path} is not the folder of a checkpoint; expected a name like round-00000040")
    return number


def _tensor_file(path: Path, node_id: int) -> Path:
    return STORE.manifest_path(path, node_id).with_suffix(".safetensors")


def _read_manifest(file: Path, node_id: int) -> _Manifest:
    """Reads a manifest. Raises DanceError if its checksum, format or node is wrong."""
    try:
        fields = json.loads(file.read_bytes())
        check = fields.pop("check")
        manifest: _Manifest = fields
        text = json.dumps(manifest, sort_keys=True)
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise _corruption_error(file, "is no complete JSON file") from error
    if hash_bytes(text.encode()) != check:
        raise _corruption_error(file, "does not have the content that was written")
    if manifest["format"] != _FORMAT:
        raise DanceError(
            f"checkpoint {file} has format {manifest['format']}, this version reads format {_FORMAT}; "
            "resume with the version that wrote it"
        )
    if manifest["node"] != node_id:
        raise _corruption_error(file, f"belongs to node {manifest['node']}, not {node_id}")
    return manifest


def _corruption_error(file: Path, problem: str) -> DanceError:
    return DanceError(
        f"checkpoint {file} is corrupt: it {problem}; delete {file.parent} and resume from the round "
        "before it, or start without --resume"
    )
