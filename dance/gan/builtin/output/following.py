"""Passes evaluations, as they happen, to a function in the process that started the run."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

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
