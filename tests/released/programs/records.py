"""Records programs under a release, and replays them under the installed version.

A release's folder has programs.jsonl with the records, and programs.tar.xz with the scripts of that time in
sources/ and the files that each program begins with in stored/NAME.
"""

from __future__ import annotations

import json
import math
import shutil
import tarfile
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from released.programs.launching import Quantities, run
from released.programs.program import Program

RECORDS = "programs.jsonl"
ARCHIVE = "programs.tar.xz"
_EXACT_QUANTITIES = ("steps", "printed")
_MARGIN = 4.0  # on the deviation of a single coarse run
_MIN_TOLERANCE = 1e-5  # some tens of roundings, and the seven digits that are stored
_MAX_TOLERANCE = 0.25  # beyond this a quantity would hide a change of the method


@dataclass(frozen=True)
class Record:
    """The ``quantities`` of a program, and for each the largest deviation that is no change."""

    program: Program
    quantities: Quantities
    tolerances: dict[str, float]


def compute_deviation(values: list[Any], recorded: list[Any]) -> float:
    """Returns the distance relative to the norm of ``recorded``; inf for other lengths and other texts."""
    if values == recorded:
        return 0.0
    if len(values) != len(recorded) or isinstance(recorded[0], str) or not any(recorded):
        return math.inf
    return float(np.linalg.norm(np.subtract(values, recorded)) / np.linalg.norm(recorded))


def replay(name: str, program: Program, unpacked: Path, *, is_coarse: bool = False) -> Quantities:
    """Runs a program of an ``unpacked`` archive in a copy of its stored files."""
    with tempfile.TemporaryDirectory() as scratch:
        if program.stored:
            shutil.copytree(unpacked / "stored" / name, scratch, dirs_exist_ok=True)
        return run(program.launches, unpacked / "sources", Path(scratch), is_coarse=is_coarse)


def record(name: str, program: Program, unpacked: Path) -> Record:
    """Stores the files of a program in ``unpacked``, and runs it with plain and with coarse roundings."""
    if program.stored:
        folder = unpacked / "stored" / name
        folder.mkdir(parents=True)
        run(program.stored, unpacked / "sources", folder)
    measured = replay(name, program, unpacked)
    names = sorted(measured.keys() - {"printed"}) if program.quantities is None else program.quantities
    quantities = {quantity: [_round(value) for value in measured[quantity]] for quantity in names}
    tolerances = dict.fromkeys(names, 0.0)
    inexact_names = [quantity for quantity in names if quantity not in _EXACT_QUANTITIES]
    coarse = replay(name, program, unpacked, is_coarse=True) if inexact_names else {}
    for quantity in inexact_names:
        tolerance = _MARGIN * compute_deviation(coarse[quantity], measured[quantity])
        if not tolerance <= _MAX_TOLERANCE:
            raise ValueError(
                f"{name}: {quantity} needs a tolerance of {tolerance:.2g}, above {_MAX_TOLERANCE}; "
                "shorten the run, or leave the quantity out"
            )
        tolerances[quantity] = float(f"{max(tolerance, _MIN_TOLERANCE):.2g}")
    return Record(program, quantities, tolerances)


def _round(value: Any) -> Any:
    return float(f"{value:.7g}") if isinstance(value, float) else value


def write(release: Path, records: Mapping[str, Record], unpacked: Path) -> None:
    lines = [json.dumps({"name": name, **asdict(record)}) + "\n" for name, record in records.items()]
    (release / RECORDS).write_text("".join(lines))
    with tarfile.open(release / ARCHIVE, "w:xz") as archive:
        for path in sorted(unpacked.rglob("*")):
            if path.is_file() and "__pycache__" not in path.parts:
                member = tarfile.TarInfo(str(path.relative_to(unpacked)))  # without owner and time
                member.size = path.stat().st_size
                with path.open("rb") as file:
                    archive.addfile(member, file)


def read(release: Path) -> dict[str, Record]:
    records = {}
    for line in (release / RECORDS).read_text().splitlines():
        fields = json.loads(line)
        program = Program.from_dict(fields["program"])
        records[fields["name"]] = Record(program, fields["quantities"], fields["tolerances"])
    return records


def unpack(release: Path, folder: Path) -> None:
    with tarfile.open(release / ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(folder)
