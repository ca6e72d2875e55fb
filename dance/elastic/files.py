"""The files of `Checkpoints`, and their exchange between ranks that do not share a folder.

    FOLDER/step-00000120/model-0123456789abcdef.safetensors   a state, named after its SHA-256
    FOLDER/step-00000120/rank-0002.json                       the manifest: which states are rank 2's

Ranks with equal states share a file.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

from dance.base.snapshot import broadcast_bytes
from dance.base.store import CheckpointStore, hash_bytes, read_verified
from dance.elastic.migration import convert_manifest
from dance.errors import DanceError

STORE = CheckpointStore(folder_prefix="step", manifest_prefix="rank", rank_digits=4)


class Manifest(TypedDict):
    """Describes what one rank has saved at one step."""

    run: str  # a random id, which changes with each resume
    step: int
    rank: int
    world: int
    files: dict[str, str]  # the SHA-256 of each part's state
    sharded: bool  # whether any state has shards of DTensors
    distinct: list[str]  # the parts whose states differ between ranks
    pending: bool  # whether other ranks may still be writing, so that `save` has not returned


class StateFile(NamedTuple):
    """Identifies the saved state of a part."""

    part_name: str
    digest: str

    @property
    def file_name(self) -> str:
        if not re.fullmatch("[0-9a-f]{64}", self.digest):  # it may come from a peer, and becomes a path
            raise ValueError(f"Checkpoints: expected a SHA-256 digest, got {self.digest!r}")
        return f"{self.part_name}-{self.digest[:16]}.safetensors"


def write_states(root: Path, manifest: Manifest, states: Mapping[str, bytes]) -> None:
    """Writes serialized states, given by the names of their parts, and then the manifest with a checksum."""
    contents = {StateFile(name, manifest["files"][name]).file_name: data for name, data in states.items()}
    text = json.dumps(manifest, sort_keys=True)
    envelope = json.dumps({"check": hash_bytes(text.encode()), "part": text})
    STORE.write(STORE.folder_path(root, manifest["step"]), manifest["rank"], contents, envelope)


def read_manifests(root: Path) -> list[Manifest]:
    """Returns the intact manifests of all steps and ranks below ``root``."""
    manifests = []
    for folder in STORE.list_folders(root).values():
        for rank in sorted(STORE.list_ranks(folder)):
            with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
                envelope = json.loads(STORE.manifest_path(folder, rank).read_bytes())
                if hash_bytes(envelope["part"].encode()) == envelope["check"]:
                    manifests.append(convert_manifest(json.loads(envelope["part"])))
    return manifests


def fetch_states(
    folder: Path,
    files: set[StateFile],
    rank: int,
    all_gather: Callable[[dict[str, Any]], list[dict[str, Any]]],
) -> dict[StateFile, bytearray] | None:
    """Returns the contents of ``files``, from the folder of a step or else from another rank's.

    All ranks call it, and all get None if a file that any of them needs is missing everywhere.
    ``all_gather`` returns the JSON messages of all ranks.
    """
    contents = _read_states(folder, files)
    missing_files: set[StateFile] = set()
    for request in all_gather({"files": sorted(files - contents.keys())}):
        missing_files.update(StateFile(name, digest) for name, digest in request["files"])
    if not missing_files:
        return contents

    requested_files = sorted(missing_files)
    local_contents = contents | _read_states(folder, missing_files - contents.keys())
    offers = all_gather({"sizes": [len(local_contents.get(file, b"")) for file in requested_files]})
    transfers = []
    for position, file in enumerate(requested_files):
        sizes = [offer["sizes"][position] for offer in offers]
        sources = [source for source, size in enumerate(sizes) if size > 0]
        if not sources:
            return None
        transfers.append((file, sources[0], sizes[sources[0]]))

    for file, source, size in transfers:
        data = local_contents[file] if source == rank else bytearray(size)
        broadcast_bytes(data, source)
        if file in files:
            if hash_bytes(data) != file.digest:
                raise DanceError(f"Checkpoints: rank {source} sent other bytes than it saved; start again")
            contents[file] = data
    return contents


def _read_states(folder: Path, files: Iterable[StateFile]) -> dict[StateFile, bytearray]:
    """Returns the contents of those files that are in ``folder``, and intact."""
    contents = {}
    for file in files:
        data = _read_state(folder, file)
        if data is not None:
            contents[file] = data
    return contents


def _read_state(folder: Path, file: StateFile) -> bytearray | None:
    try:
        data = read_verified(folder / file.file_name, file.digest)
    except (OSError, ValueError):
        return None
    return bytearray(data) if data else None
