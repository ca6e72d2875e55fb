"""Runs a user's Python program in this process, as the interpreter would."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Sequence
from pathlib import Path


def check_program(program: Sequence[str], example: str) -> None:
    """Raises ValueError unless ``program`` begins with a script that exists, or with -m MODULE."""
    if [*program] in ([], ["-m"]):
        raise ValueError(f"expected {example}")
    if program[0] != "-m" and not Path(program[0]).exists():
        raise ValueError(f"{program[0]}: no such script; give a Python file, or -m MODULE")


def run_program(program: Sequence[str]) -> None:
    """Runs a script or -m MODULE, followed by its arguments, as ``__main__``."""
    is_module = program[0] == "-m"
    sys.argv = [*program[is_module:]]
    if is_module:
        if "" not in sys.path and str(Path.cwd()) not in sys.path:  # started by the script `dance`
            sys.path.insert(0, str(Path.cwd()))
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = str(Path(program[0]).resolve().parent)
        runpy.run_path(program[0], run_name="__main__")
