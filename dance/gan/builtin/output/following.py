"""Evaluations as they happen: for a function in the process that started the run, and for TensorBoard."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from dance.errors import UnavailableError

# Called with a line of metrics.jsonl.
OnEvaluation = Callable[[Mapping[str, Any]], None]


class Follower:
    """Calls a function with each new line of a metrics.jsonl that another process writes.

    Create it before that process starts: a file that exists then, from an earlier run or to be rewritten,
    is ignored. done: the rounds of a resumed run, whose lines are kept.
    """

    def __init__(self, file: Path, call: OnEvaluation, done: int = 0) -> None:
        self._file = file
        self._callback = call
        self._resume_round = done
        self._old_inode = file.stat().st_ino if file.exists() else None
        self._offset = 0

    def __call__(self) -> None:
        """Reads the new lines; call it periodically, and once after the run ends."""
        try:
            with open(self._file, "rb") as file:
                if os.fstat(file.fileno()).st_ino == self._old_inode:
                    return
                file.seek(self._offset)
                text = file.read()
        except FileNotFoundError:
            return
        complete_lines = text[: text.rfind(b"\n") + 1]  # the rest is being written
        self._offset += len(complete_lines)
        for line in map(json.loads, complete_lines.splitlines()):
            if line["round"] > self._resume_round:
                self._callback(line)


class Board:
    """Writes evaluations and pictures for TensorBoard: `tensorboard --logdir FOLDER`."""

    def __init__(self, folder: Path, resume_round: int = 0) -> None:
        check_tensorboard()
        from torch.utils.tensorboard import SummaryWriter

        # Hide the events that a stopped run wrote after its checkpoint.
        self._writer: Any = SummaryWriter(str(folder), purge_step=resume_round + 1 if resume_round else None)

    def add(self, line: Mapping[str, Any], picture: Path) -> None:
        """Adds the numbers in a line of metrics.jsonl, and the picture of the same round, if there is one."""
        from PIL import Image

        step = line["round"]
        for name, value in line.items():
            if isinstance(value, (int, float)) and not isinstance(value, bool) and name != "round":
                self._writer.add_scalar(name, value, step)
        if picture.exists():
            with Image.open(picture) as image:
                self._writer.add_image("images", np.asarray(image.convert("RGB")), step, dataformats="HWC")
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


def check_tensorboard() -> None:
    if find_spec("tensorboard") is None:
        raise UnavailableError("--tensorboard needs the package tensorboard: pip install tensorboard")
