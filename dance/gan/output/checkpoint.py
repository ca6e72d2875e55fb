"""The checkpoints of a GAN run, in their layout of `dance.base.store`. Nothing is pickled.

FOLDER/round-00000040/node-003.safetensors     the node's tensors
FOLDER/round-00000040/node-003.json            length and SHA-256 of that file, and the node's other state
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dance.base.store import CheckpointStore, digest_of, read_verified
from dance.errors import DanceError
from dance.gan.config import RunConfig

if TYPE_CHECKING:
    import torch

_FORMAT = 1
GENERATOR_ONLY = "generator_only"  # in `meta`: it has no training state to resume
STORE = CheckpointStore("round", "node", 3)
nodes_of = STORE.ranks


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
    target = STORE.folder(folder, round)
    # A copy each: safetensors refuses tensors that share memory, which views of one flat vector do.
    payload = to_bytes({name: t.detach().cpu().clone().contiguous() for name, t in tensors.items()})
    head = {"format": _FORMAT, "node": node_id, "round": round, "num_nodes": num_nodes, "meta": dict(meta)}
    head |= {"together": True} if together else {}
    head |= {"num_bytes": len(payload), "sha256": digest_of(payload)}
    try:
        text = json.dumps(head, sort_keys=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"checkpoint: meta must be JSON values ({error})") from error
    text = json.dumps({**head, "check": digest_of(text.encode())}, sort_keys=True, indent=1)
    STORE.write(target, node_id, {_tensor_file(target, node_id).name: payload}, text)
    _prune(folder, node_id, round, keep, round if common is None else common)
    return target


def load(path: Path, node_id: int) -> Checkpoint:
    """Reads a node's state from the folder of a round. Raises DanceError that names a missing or bad file."""
    from safetensors import SafetensorError
    from safetensors.torch import load as from_bytes

    file = _tensor_file(path, node_id)
    try:
        head = _read_head(STORE.manifest(path, node_id), node_id)
        if (payload := read_verified(file, head["sha256"])) is None:
            raise _corrupt(file, f"does not have the {head['num_bytes']} bytes that were written")
        tensors = from_bytes(payload)
    except FileNotFoundError as error:
        remedy = "resume from another round's folder beside it, or start without --resume"
        raise DanceError(f"checkpoint {error.filename} is missing; {remedy}") from error
    except OSError as error:
        name = error.filename or path
        raise DanceError(f"checkpoint {name} cannot be read: {error.strerror}; check the disk") from error
    except (SafetensorError, ValueError, KeyError, struct.error) as error:
        raise _corrupt(file, f"is no safetensors file ({error})") from error
    return Checkpoint(tensors=tensors, meta=head["meta"], round=head["round"], num_nodes=head["num_nodes"])


def rounds(path: Path, node_id: int | None = None) -> list[Path]:
    """Returns the complete rounds, oldest first, of a run's folder, its checkpoints folder or a round's own.

    A round is complete with the parts of all nodes, or with that of `node_id`. Machines may share no folder:
    where no round has the parts of all, one is complete with those of all nodes that write there, unless one
    process writes them `together`.
    """
    for folder in (path / "checkpoints", path):
        found = [*STORE.folders(folder).values()] if STORE.step_of(path) is None else [path]
        if whole := [each for each in found if _is_complete(each, node_id)]:
            return whole
        here = set().union(*map(nodes_of, found))
        if here and node_id is None:
            return [each for each in found if nodes_of(each) == here and not _head(each).get("together")]
    return []


def latest(path: Path, node_id: int | None = None) -> Path | None:
    return next(reversed(rounds(path, node_id)), None)


def find(path: Path, node_id: int | None = None) -> Path:
    """Returns the newest of `rounds`. Raises DanceError with the remedy if there is none."""
    found = latest(path, node_id)
    if found is None:
        state = "holds no complete checkpoint" if path.exists() else "does not exist"
        raise DanceError(
            f"resume: {path} {state}; give the --out folder of a run that wrote checkpoints "
            "(round-*/node-*.json), or start without --resume"
        )
    return found


def config_of(path: Path, saved: Checkpoint, file: Path | None = None) -> RunConfig:
    """Returns the settings in `file`, if that exists; else those of the checkpoint at `path`.

    Early checkpoints hold none; theirs are in the run's config.json, which only node 0's machine has.
    """
    if not (file and file.is_file()) and "config" in saved.meta:
        return RunConfig.from_json(saved.meta["config"])
    file = file or path.parent.parent / "config.json"
    try:
        values = json.loads(file.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise DanceError(f"{file} is damaged or missing ({error}); restore it, or start a new run") from None
    return RunConfig.from_json(values)


def newest_readable(
    path: Path, node_id: int | None = None, tell: Callable[[str], None] = lambda _: None
) -> Path:
    """Returns the newest of `rounds` whose parts (that of `node_id`, if given) pass their checks.

    tell: called with a line for each damaged round. Raises DanceError if no round is left.
    """
    for found in reversed(complete := rounds(path, node_id) or [find(path, node_id)]):
        try:
            for node in nodes_of(found) if node_id is None else [node_id]:
                if load(found, node).meta.get(GENERATOR_ONLY):
                    raise DanceError(f"resume: {path} holds only a generator; give the folder of its run")
            break
        except DanceError as error:
            if found == complete[0]:
                raise
            tell(f"{str(error).partition(';')[0]}; resuming from the round before it")
    return found


def round_of(path: Path) -> int:
    if (number := STORE.step_of(path)) is None:
        raise ValueError(f"{path} is not the folder of a checkpoint; expected a name like round-00000040")
    return number


def _tensor_file(path: Path, node_id: int) -> Path:
    return STORE.manifest(path, node_id).with_suffix(".safetensors")


def _read_head(file: Path, node_id: int) -> dict[str, Any]:
    try:
        head: dict[str, Any] = json.loads(file.read_bytes())
        check = head.pop("check")
        text = json.dumps(head, sort_keys=True)
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise _corrupt(file, "is no complete JSON file") from error
    if digest_of(text.encode()) != check:
        raise _corrupt(file, "does not have the content that was written")
    if head["format"] != _FORMAT:
        raise DanceError(
            f"checkpoint {file} has format {head['format']}, this version reads format {_FORMAT}; "
            "resume with the version that wrote it"
        )
    if head["node"] != node_id:
        raise _corrupt(file, f"belongs to node {head['node']}, not {node_id}")
    return head


def _corrupt(file: Path, what: str) -> DanceError:
    return DanceError(
        f"checkpoint {file} is corrupt: it {what}; delete {file.parent} and resume from the round before it, "
        "or start without --resume"
    )


def _is_complete(path: Path, node_id: int | None) -> bool:
    # Without a readable manifest it counts, so that `load` names the corrupt file.
    nodes = nodes_of(path)
    return len(nodes) >= _head(path).get("num_nodes", 1) if node_id is None else node_id in nodes


def _head(path: Path) -> dict[str, Any]:
    """Returns the first readable manifest of a round; empty if there is none."""
    for node_id in sorted(nodes_of(path)):
        with suppress(DanceError, OSError):
            return _read_head(STORE.manifest(path, node_id), node_id)
    return {}


def _prune(folder: Path, node_id: int, newest: int, keep: int, common: int) -> None:
    found = STORE.folders(folder)
    parts = {number: nodes_of(path) for number, path in found.items() if number <= newest}
    here = set().union(*parts.values())
    whole = [number for number, nodes in parts.items() if nodes == here]
    oldest = min(whole[-keep] if len(whole) >= keep else 0, common)
    for number, path in found.items():
        if number < oldest:  # also the parts of nodes that saved before the newest round was complete
            STORE.remove(path)
        else:
            STORE.remove(path, node_id, only_temporary=node_id in parts.get(number, ()))
