"""The checkpoints of a GAN run, in their layout of `dance.base.store`. Nothing is pickled.

FOLDER/round-00000040/node-003.safetensors     the node's tensors
FOLDER/round-00000040/node-003.json            length and SHA-256 of that file, and the node's other state

The JSON file is the manifest; its field "check" is the SHA-256 of its other fields. A node's two files are
its part of a round.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from dance.base.store import CheckpointStore, hash_bytes, read_verified
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.output.migration import migrate_meta

if TYPE_CHECKING:
    import torch

_FORMAT = 1
GENERATOR_ONLY = "generator_only"  # in `meta`: it has no training state to resume
STORE = CheckpointStore("round", "node", 3)
nodes_of = STORE.list_ranks


class _Manifest(TypedDict, total=False):
    """A manifest without its "check". Only "together" may be missing from a file."""

    format: int
    node: int
    round: int
    num_nodes: int
    meta: dict[str, Any]
    together: bool
    num_bytes: int
    sha256: str


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """The saved state of one node: tensors by name (on the CPU), other values, and rounds done."""

    tensors: dict[str, torch.Tensor]
    meta: dict[str, Any]
    round: int
    num_nodes: int


def save(
    folder: Path,
    node_id: int,
    tensors: Mapping[str, torch.Tensor],
    meta: Mapping[str, Any],
    *,
    round: int,
    num_nodes: int = 1,
    keep: int = 3,
    common: int | None = None,
    together: bool = False,
) -> Path:
    """Writes a node's state after `round` rounds below `folder`, and returns the folder of that round.

    Removes this node's files of later rounds, and rounds before the `keep` newest complete ones. A round is
    complete if it has the parts of all nodes that write to `folder`: machines may have their own disks.
    common: the newest round that all nodes have saved, which is always kept. together: one process writes all
    parts, so a round that lacks some was interrupted. meta: JSON values; infinity and NaN are kept, as Python
    writes them, so that no statistic can prevent a save.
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
        num_nodes=num_nodes,
        meta=dict(meta),
        num_bytes=len(payload),
        sha256=hash_bytes(payload),
    )
    if together:
        manifest["together"] = True
    try:
        text = json.dumps(manifest, sort_keys=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"checkpoint: meta must be JSON values ({error})") from error
    text = json.dumps({**manifest, "check": hash_bytes(text.encode())}, sort_keys=True, indent=1)
    STORE.write(target, node_id, {_tensor_file(target, node_id).name: payload}, text)
    _prune(folder, node_id, round, keep, round if common is None else common)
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
        remedy = "resume from another round's folder beside it, or start without --resume"
        raise DanceError(f"checkpoint {error.filename} is missing; {remedy}") from error
    except OSError as error:
        name = error.filename or path
        raise DanceError(f"checkpoint {name} cannot be read: {error.strerror}; check the disk") from error
    except (SafetensorError, ValueError, KeyError, struct.error) as error:
        raise _corruption_error(file, f"is no safetensors file ({error})") from error
    meta = migrate_meta(manifest["meta"], path)
    return Checkpoint(tensors=tensors, meta=meta, round=manifest["round"], num_nodes=manifest["num_nodes"])


def rounds(path: Path, node_id: int | None = None) -> list[Path]:
    """Returns the complete rounds, oldest first, of a run's folder, its checkpoints folder or a round's own.

    A round is complete with the parts of all nodes, or with that of `node_id`. Machines may share no folder:
    where no round has the parts of all, one is complete with those of all nodes that write there, unless one
    process writes them `together`.
    """
    for parent in (path / "checkpoints", path):
        folders = list(STORE.list_folders(parent).values()) if STORE.parse_step(path) is None else [path]
        complete_folders = [folder for folder in folders if _is_complete(folder, node_id)]
        if complete_folders:
            return complete_folders
        local_nodes = set().union(*map(nodes_of, folders))
        if local_nodes and node_id is None:
            candidates = [folder for folder in folders if nodes_of(folder) == local_nodes]
            return [folder for folder in candidates if not _first_manifest(folder).get("together")]
    return []


def latest(path: Path, node_id: int | None = None) -> Path | None:
    """Returns the newest of `rounds`, or None if there is none."""
    folders = rounds(path, node_id)
    return folders[-1] if folders else None


def find(path: Path, node_id: int | None = None) -> Path:
    """Returns the newest of `rounds`. Raises DanceError with the remedy if there is none."""
    folder = latest(path, node_id)
    if folder is None:
        problem = "holds no complete checkpoint" if path.exists() else "does not exist"
        raise DanceError(
            f"resume: {path} {problem}; give the --out folder of a run that wrote checkpoints "
            "(round-*/node-*.json), or start without --resume"
        )
    return folder


def config_of(path: Path, saved: Checkpoint) -> RunConfig:
    """Returns the settings of the checkpoint in the folder `path`."""
    if saved.meta["config"] is None:
        raise DanceError(
            f"{path.parent.parent / 'config.json'} is damaged or missing; restore it, or start a new run"
        )
    return RunConfig.from_json(reveal_data(saved.meta["config"], path))


def newest_readable(
    path: Path, node_id: int | None = None, tell: Callable[[str], None] = lambda _: None
) -> Path:
    """Returns the newest of `rounds` whose parts (that of `node_id`, if given) pass their checks.

    tell: called with a line for each damaged round. Raises DanceError if no round is left.
    """
    folders = rounds(path, node_id)
    if not folders:
        folders = [find(path, node_id)]  # which raises the error with the remedy
    for folder in reversed(folders):
        try:
            nodes = nodes_of(folder) if node_id is None else [node_id]
            for node in nodes:
                load(folder, node)
            break
        except DanceError as error:
            if folder == folders[0]:
                raise
            problem, _, _remedy = str(error).partition(";")
            tell(f"{problem}; resuming from the round before it")
    return folder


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


def _is_complete(path: Path, node_id: int | None) -> bool:
    """Returns whether a round has the part of `node_id`, or without one the parts of all nodes."""
    nodes = nodes_of(path)
    if node_id is not None:
        return node_id in nodes
    # Without a readable manifest it counts, so that `load` names the corrupt file.
    return len(nodes) >= _first_manifest(path).get("num_nodes", 1)


def _first_manifest(path: Path) -> _Manifest:
    """Returns the first readable manifest of a round; empty if there is none."""
    for node_id in sorted(nodes_of(path)):
        with suppress(DanceError, OSError):
            return _read_manifest(STORE.manifest_path(path, node_id), node_id)
    return {}


def _prune(folder: Path, node_id: int, newest_round: int, keep: int, common_round: int) -> None:
    """Removes old rounds and this node's stale files, as `save` describes."""
    round_folders = STORE.list_folders(folder)
    nodes_by_round = {
        number: nodes_of(path) for number, path in round_folders.items() if number <= newest_round
    }
    local_nodes = set().union(*nodes_by_round.values())
    complete_rounds = [number for number, nodes in nodes_by_round.items() if nodes == local_nodes]
    oldest_round = complete_rounds[-keep] if len(complete_rounds) >= keep else 0
    oldest_round = min(oldest_round, common_round)
    for number, path in round_folders.items():
        if number < oldest_round:  # also the parts of nodes that saved before the newest round was complete
            STORE.remove(path)
        else:
            # This node's part of a later round, or one without a manifest, is stale.
            has_valid_part = number <= newest_round and node_id in nodes_by_round[number]
            STORE.remove(path, node_id, only_temporary=has_valid_part)
