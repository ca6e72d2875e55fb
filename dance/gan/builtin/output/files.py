"""The folder of a run: its start and its resume, its copy, and metrics.jsonl.

Functions that write raise DanceError with path and remedy where the disk is full or not writable.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import Any

from dance.base.files import (
    clear_leftovers,
    explain_write_errors,
    make_folder,
    to_json_value,
    write_atomic,
    write_file,
)
from dance.errors import DanceError, UnavailableError
from dance.gan.builtin.output.migration import EVALUATION, RETIRED_FILES, list_real_pictures
from dance.gan.builtin.process import say
from dance.gan.common.settings import PRIVATE

METRICS = "metrics.jsonl"
SITES = "sites.json"  # at the hub of a run with invitations: the site of each node
_EXPORTS = ("generator.pt2", "generator.safetensors")
# What a run writes, besides sent*.json.
_FILES = (
    *("config.json", METRICS, "summary.json", "report.html"),
    *("samples.png", "curves.png", "latest.png", "interpolation.png", "pictures"),
    *("checkpoints", "best", "exports", *_EXPORTS),
    *RETIRED_FILES,
)


def claim_folder(run: Path, *, resumes: bool) -> None:
    """Unless the run ``resumes``, an earlier run's results move to previous-1, previous-2 and so on."""
    for module, package in (("PIL", "pillow"), ("matplotlib", "matplotlib"), ("jinja2", "jinja2")):
        if find_spec(module) is None:  # found before hours of training
            raise UnavailableError(f"the pictures of a run need {package}; pip install {package}")
    marker = run / PRIVATE / "README.txt"
    with explain_write_errors(run):
        (run / PRIVATE).mkdir(0o700, parents=True, exist_ok=True)
        clear_leftovers(run)
        if not marker.exists():
            for folder, paths in list_real_pictures(run).items():
                _move(paths, run / PRIVATE / "earlier" / folder.relative_to(run))
            write_atomic(marker, b"Real images and their paths. Share the run without this folder.\n")
        if not resumes:
            _set_aside(run)
        (run / EVALUATION).unlink(missing_ok=True)  # of a generator that is about to change


def _set_aside(run: Path) -> None:
    """Moves an earlier run's files into the first free previous-N, unless it left only its config."""
    old_paths = [run / name for name in _FILES if (run / name).exists()]
    old_paths += run.glob("sent*.json")
    if all(path.name == "config.json" for path in old_paths):
        return
    folders = (run / f"previous-{number}" for number in count(1))
    folder = next(path for path in folders if not path.exists())
    _move(old_paths, folder)
    private = run / PRIVATE
    _move([*private.glob("*.png"), private / "earlier"], private / folder.name)
    say(f"the earlier run in {run} is now in {folder}")


def continue_after(run: Path, rounds_done: int) -> None:
    """Drops the results of the rounds that a resumed run repeats, and keeps the exports that it replaces."""
    with explain_write_errors(run):
        if (run / METRICS).exists():
            _keep_metrics(run, rounds_done)
        for path in run.glob("pictures/round-*.png"):
            if path.stem > f"round-{rounds_done:08d}":
                path.unlink()
        for path in (run / name for name in _EXPORTS):
            copy = run / "exports" / f"before-round-{rounds_done + 1:08d}{path.suffix}"
            if path.exists() and not copy.exists():
                write_file(copy, path.read_bytes())


def _keep_metrics(run: Path, last_round: int) -> None:
    lines = [line for line in read_metrics(run / METRICS) if line.get("round", 0) <= last_round]
    write_atomic(run / METRICS, "".join(json.dumps(line) + "\n" for line in lines).encode())


def add_metrics(run: Path, values: Mapping[str, Any]) -> None:
    """Appends a line, which replaces one of the same round. Numbers that are not finite become null."""
    text = json.dumps(to_json_value(values), allow_nan=False) + "\n"
    if any(line.get("round") == values["round"] for line in read_metrics(run / METRICS)):
        _keep_metrics(run, values["round"] - 1)
    with explain_write_errors(run / METRICS), open(run / METRICS, "a", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def write_json(path: Path, values: Mapping[str, Any]) -> None:
    write_atomic(path, (json.dumps(to_json_value(values), indent=2, allow_nan=False) + "\n").encode())


def copy_run(source: Path, target: Path) -> None:
    """Copies a run into ``target``, unless that has files. An interrupted copy leaves it as it was."""
    if any(target.glob("*")) or not source.is_dir():
        return
    make_folder(target.parent)
    paths = [*(source / name for name in (*_FILES, PRIVATE, SITES)), *source.glob("sent*.json")]
    with explain_write_errors(target), tempfile.TemporaryDirectory(dir=target.parent, prefix=".") as folder:
        copy = Path(folder, "run")
        copy.mkdir()
        for path in filter(Path.exists, paths):
            (shutil.copytree if path.is_dir() else shutil.copy2)(path, copy / path.name)
        try:
            copy.rename(target)
        except OSError:
            if not any(target.glob("*")):  # or else another node of this machine was faster
                raise


def _move(paths: Sequence[Path], folder: Path) -> None:
    for path in paths:
        if path.exists() and not (folder / path.name).exists():
            folder.mkdir(parents=True, exist_ok=True)
            path.rename(folder / path.name)


def read_metrics(path: Path) -> list[dict[str, Any]]:
    """Reads a metrics.jsonl without a last line cut short by a crash; another bad line is a DanceError."""
    try:
        texts = path.read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        return []
    except (OSError, UnicodeDecodeError) as error:
        raise DanceError(f"{path} cannot be read ({error}); move it away and resume again") from error
    lines: list[dict[str, Any]] = []
    for number, text in enumerate(texts, start=1):
        try:
            line = json.loads(text)
            if not isinstance(line, dict):
                raise ValueError("not an object")
        except ValueError as error:
            if number == len(texts):
                break
            raise DanceError(f"{path}, line {number} is damaged ({error}); delete that line") from error
        lines.append(line)
    return lines
