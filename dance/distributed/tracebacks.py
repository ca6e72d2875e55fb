"""Marks the tracebacks of a process with its node, as torch does with the rank."""

from __future__ import annotations

import io
import sys
from contextlib import redirect_stderr
from types import TracebackType

_node: int | None = None


def mark_tracebacks(node: int) -> None:
    """Makes each line of an uncaught error begin with "[node N]:", once however often it is called."""
    global _node
    previous_hook = sys.excepthook

    def print_error(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        with redirect_stderr(io.StringIO()) as output:
            previous_hook(kind, error, traceback)
        for line in output.getvalue().splitlines():
            needs_mark = line and not line.startswith("[rank")  # the script may have had a default group
            sys.stderr.write(f"[node {_node}]: {line}\n" if needs_mark else f"{line}\n")
        sys.stderr.flush()

    if _node is None:
        sys.excepthook = print_error
    _node = node
