"""The files that a run writes: metrics.jsonl, summary.json and pictures."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dance.base.files import (
    clear_leftovers,
    explain_write_errors,
    make_folder,
    to_json_value,
    write_atomic,
    write_file,
)
from dance.errors import DanceError, UnavailableError
from dance.gan.builtin.config.data_paths import hide_data
from dance.gan.builtin.output.curves import curves_png
from dance.gan.common.pictures import samples_png
from dance.gan.common.settings import PRIVATE

if TYPE_CHECKING:
    import torch

SITES = "sites.json"  # at the hub of a run with invitations: the site of each node
_EVALUATION = "evaluation.json"  # until version 0.13
# What a run writes, besides sent*.json.
_FILES = (
    "config.json",
    "metrics.jsonl",
    "summary.json",
    "checkpoints",
    "best",
    "generator.pt2",
    "generator.safetensors",
    "samples.png",
    "curves.png",
    "latest.png",
    "interpolation.png",
    "pictures",
    "tensorboard",  # until version 0.13
    "exports",
    _EVALUATION,
)
_EXPORTS = ("generator.pt2", "generator.safetensors")
_WITH_REAL_IMAGES = ("latest.png", "real.png", "pictures", "tensorboard")  # in a run without `private`


class RunWriter:
    """Writes the folder of a run: only one process of the run holds one.

    Unless the run ``resumes``, an earlier run's results move to previous-1, previous-2 and so on inside the
    folder. Every method raises DanceError with path and remedy where the disk is full or not writable.
    """

    def __init__(self, out: Path, config: Mapping[str, Any], *, resumes: bool = False) -> None:
        for module, package in (("PIL", "pillow"), ("matplotlib", "matplotlib")):
            if find_spec(module) is None:  # found before hours of training
                raise UnavailableError(f"the pictures of a run need {package}; pip install {package}")
        self.out = Path(out)
        self._metrics_path = self.out / "metrics.jsonl"
        self._last_round: int | None = None  # the round of the last line
        self.set_aside: Path | None = None  # where an earlier run's results went, if there were any
        with explain_write_errors(self.out):
            self.out.mkdir(parents=True, exist_ok=True)
            clear_leftovers(self.out)
            self._make_private()
            if not resumes:
                self._set_aside()
            (self.out / _EVALUATION).unlink(missing_ok=True)  # of a generator that is about to change
        self._write_json("config.json", hide_data(config, self.out) if "data" in config else config)

    def continue_after(self, rounds_done: int) -> None:
        """Prepares the folder for the rounds that follow."""
        with explain_write_errors(self.out):
            self._drop_rounds_after(rounds_done)
            self._keep_exports(rounds_done)

    def _make_private(self) -> None:
        """Makes the subfolder `private`. The real images of a run of version 0.13 or earlier move there."""
        marker = self.out / PRIVATE / "README.txt"
        if marker.exists():
            return
        marker.parent.mkdir(0o700, exist_ok=True)
        for folder in (self.out, *self.out.glob("previous-*")):
            paths = [folder / name for name in _WITH_REAL_IMAGES]
            if (folder / "config.json").exists():
                _move(paths, marker.parent / "earlier" / folder.relative_to(self.out))
        write_atomic(marker, b"Real images and their paths. Share the run without this folder.\n")

    def _keep_exports(self, resume_round: int) -> None:
        """Keeps the generator of a finished run, which further rounds, perhaps on other images, replace."""
        for path in (self.out / name for name in _EXPORTS):
            copy = self.out / "exports" / f"before-round-{resume_round + 1:08d}{path.suffix}"
            if path.exists() and not copy.exists():
                write_file(copy, path.read_bytes())

    def _drop_rounds_after(self, resume_round: int) -> None:
        """Removes the metrics and pictures of the rounds that a resumed run will repeat."""
        if self._metrics_path.exists():
            lines = [line for line in self.lines() if line.get("round", 0) <= resume_round]
            text = "".join(json.dumps(line) + "\n" for line in lines)
            write_atomic(self._metrics_path, text.encode())
            self._last_round = lines[-1].get("round") if lines else None
        for path in self.out.glob("pictures/round-*.png"):
            if path.stem > f"round-{resume_round:08d}":
                path.unlink()

    def metrics(self, values: Mapping[str, Any]) -> None:
        """Appends a line to metrics.jsonl, or replaces the last one if that is of the same round.

        Numbers that are not finite become null.
        """
        line = json.dumps(to_json_value(values), allow_nan=False) + "\n"
        if self._last_round is not None and self._last_round == values.get("round"):
            earlier_lines = [json.dumps(old_line) + "\n" for old_line in self.lines()[:-1]]
            write_atomic(self._metrics_path, "".join([*earlier_lines, line]).encode())
            return
        self._last_round = values.get("round")
        with (
            explain_write_errors(self._metrics_path),
            open(self._metrics_path, "a", encoding="utf-8") as file,
        ):
            file.write(line)
            file.flush()
            os.fsync(file.fileno())

    def lines(self) -> list[dict[str, Any]]:
        """Returns the lines of metrics.jsonl, oldest first."""
        return read_metrics(self._metrics_path)

    def samples(
        self,
        images: torch.Tensor,
        name: str = "samples.png",
        columns: int | None = None,
        names: Sequence[str] = (),
    ) -> Path:
        """Writes images (n, c, h, w) in [-1, 1] as a grid, and points (n, 1, 1, 2) as dots.

        columns, names: as in `grid_png`.
        """
        path = self.out / name
        write_atomic(path, samples_png(images, columns, names))
        return path

    def curves(self) -> Path:
        """Draws metrics.jsonl: losses, score, FID and bytes against rounds."""
        path = self.out / "curves.png"
        write_atomic(path, curves_png(self.lines()))
        return path

    def summary(self, values: Mapping[str, Any]) -> Path:
        """Writes summary.json."""
        return self._write_json("summary.json", values)

    def _write_json(self, name: str, values: Mapping[str, Any]) -> Path:
        path = self.out / name
        write_atomic(path, (json.dumps(to_json_value(values), indent=2, allow_nan=False) + "\n").encode())
        return path

    def _set_aside(self) -> None:
        """Moves an earlier run's files into the first free previous-N, unless it left only its config."""
        old_paths = [self.out / name for name in _FILES if (self.out / name).exists()]
        old_paths += self.out.glob("sent*.json")
        if all(path.name == "config.json" for path in old_paths):
            return
        folders = (self.out / f"previous-{number}" for number in count(1))
        folder = next(path for path in folders if not path.exists())
        _move(old_paths, folder)
        private = self.out / PRIVATE
        _move([*private.glob("*.png"), private / "earlier"], private / folder.name)
        self.set_aside = folder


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
