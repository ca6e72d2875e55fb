"""The files of checkpoints: written atomically, checked when read.

    FOLDER/step-00000120/model-0123456789abcdef.safetensors   a state, named after its SHA-256
    FOLDER/step-00000120/rank-0002.json                       which of these files are the state of rank 2

Ranks with equal states share a file. A rank's JSON file is written last.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from dance.base.files import write_atomic, writing

_STEP = re.compile(r"step-(\d{8,})")
_RANK = re.compile(r"rank-\d{4,}\.json")


@dataclass(frozen=True, kw_only=True)
class Part:
    """The files of one rank: name and SHA-256 of each state. ``run`` differs after each resumption."""

    run: str
    step: int
    rank: int
    world: int
    files: Mapping[str, str]
    sharded: bool = False

    def __post_init__(self) -> None:
        if not all(re.fullmatch("[0-9a-f]{64}", digest) for digest in self.files.values()):
            raise ValueError(f"checkpoint: expected SHA-256 digests, got {self.files}")


def digest_of(data: bytes | bytearray) -> str:
    return hashlib.sha256(data).hexdigest()


class Folder:
    """The checkpoints below ``path`` as this rank sees them; other ranks may write there, too."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def make(self) -> None:
        """Creates the folder. Raises DanceError where that is not possible."""
        with writing(self.path):
            self.path.mkdir(parents=True, exist_ok=True)

    def write(self, part: Part, states: Mapping[str, bytes]) -> None:
        """Writes ``states``, some of those of ``part``, and then ``part`` itself. DanceError if it cannot."""
        folder = self._of(part.step)
        with writing(folder):
            folder.mkdir(parents=True, exist_ok=True)
        for name, data in states.items():
            write_atomic(_file(folder, name, part.files[name]), data)
        text = json.dumps(asdict(part), sort_keys=True)
        head = {"check": digest_of(text.encode()), "part": text}
        write_atomic(folder / f"rank-{part.rank:04d}.json", json.dumps(head).encode())

    def parts(self) -> list[Part]:
        """Returns what ranks have written completely, but for damaged JSON files."""
        found = []
        for step in self.steps():
            for file in sorted(self._of(step).iterdir()):
                with suppress(OSError, ValueError, KeyError, TypeError):
                    if _RANK.fullmatch(file.name):
                        head = json.loads(file.read_bytes())
                        if digest_of(head["part"].encode()) == head["check"]:
                            found.append(Part(**json.loads(head["part"])))
        return found

    def read(self, step: int, name: str, digest: str) -> bytearray | None:
        """Returns a state as it was written; None if it is missing or damaged."""
        with suppress(OSError):
            data = bytearray(_file(self._of(step), name, digest).read_bytes())
            if digest_of(data) == digest:
                return data
        return None

    def remove(self, steps: Collection[int]) -> None:
        """Removes the checkpoints after ``steps``; other ranks may do so at the same time."""
        for folder in map(self._of, steps):
            # Without these files a half-removed checkpoint does not count.
            with suppress(OSError):
                for file in folder.glob("rank-*.json"):
                    file.unlink(missing_ok=True)
            shutil.rmtree(folder, ignore_errors=True)

    def unfinished(self) -> set[int]:
        """Returns the steps of which no rank has finished its files, and which nothing can load."""
        return {step for step in self.steps() if not any(self._of(step).glob("rank-*.json"))}

    def set_aside(self, steps: Collection[int], name: str) -> None:
        """Moves the checkpoints after ``steps`` into the sub-folder ``name``; other ranks may do so, too."""
        with writing(self.path / name):
            (self.path / name).mkdir(exist_ok=True)
            for folder in map(self._of, steps):
                with suppress(FileNotFoundError):
                    folder.rename(self.path / name / folder.name)

    def _of(self, step: int) -> Path:
        return self.path / f"step-{step:08d}"

    def steps(self) -> list[int]:
        """Returns the steps that have a folder, complete or not."""
        with suppress(OSError):
            names = [_STEP.fullmatch(path.name) for path in self.path.iterdir()]
            return sorted(int(name[1]) for name in names if name)
        return []


def _file(folder: Path, name: str, digest: str) -> Path:
    return folder / f"{name}-{digest[:16]}.safetensors"
