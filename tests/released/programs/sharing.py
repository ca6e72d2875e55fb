"""Finds the programs that several releases have in common, so that one replay serves all their records."""

from __future__ import annotations

import re
import tarfile
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from released.programs import records
from released.programs.program import Program

Files = Mapping[PurePosixPath, bytes]


def group_releases(folders: list[Path]) -> list[tuple[str, list[str]]]:
    """Returns each program's name with releases in which its launches, scripts and stored files are equal."""
    groups = defaultdict(list)
    for folder in folders:
        files = _read_archive(folder)
        for name, record in records.read(folder).items():
            inputs = _select_inputs(name, record.program, files)
            groups[name, repr(record.program.launches), frozenset(inputs.items())].append(folder.name)
    return [(name, releases) for (name, *_), releases in groups.items()]


def _read_archive(folder: Path) -> Files:
    with tarfile.open(folder / records.ARCHIVE) as archive:
        return {PurePosixPath(member.name): archive.extractfile(member).read() for member in archive}


def _select_inputs(name: str, program: Program, files: Files) -> Files:
    """Returns the stored files, the scripts, and the scripts beside them that they may import or start."""
    inputs = {path: content for path, content in files.items() if path.parts[:2] == ("stored", name)}
    scripts = [PurePosixPath("sources", launch.command[0]) for launch in program.launches]
    while scripts:
        script = scripts.pop()
        if script in files and script not in inputs:
            inputs[script] = files[script]
            scripts += [script.with_name(f"{word}.py") for word in re.findall(r"\w+", files[script].decode())]
    return inputs
