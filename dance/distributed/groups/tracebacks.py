"""Marks the tracebacks of a process with its node, as torch does with the rank."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from contextlib import redirect_stderr

from dance.base.patching import PatchSet

_PATCHES = PatchSet()
_node: int | None = None


def mark_tracebacks(node: int) -> None:
    """Makes each line of an uncaught error begin with "[node N]:", once however often it is called."""
    global _node
    if _node is None:
        _PATCHES.wrap(sys, "excepthook", _print_error)
    _node = node


def unmark_tracebacks() -> None:
    """Undoes `mark_tracebacks`, unless an exception is under way, which may yet be printed."""
    global _node
    if sys.exc_info()[1] is None:
        _PATCHES.undo()
        _node = None


def _print_error(previous_hook: Callable[..., object], *error: object) -> None:
    with redirect_stderr(io.StringIO()) as output:
        previous_hook(*error)
    for line in output.getvalue().splitlines():
        needs_mark = line and not line.startswith("[rank")  # the script may have had a default group
        sys.stderr.write(f"[node {_node}]: {line}\n" if needs_mark else f"{line}\n")
    sys.stderr.flush()
