"""Keeps torch.compile from tracing into code that it cannot follow: collectives, and users' codecs."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps


def run_eagerly[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Makes ``function`` end a graph, like `torch.compiler.disable`, but without importing the compiler."""
    untraced: Callable[P, T] | None = None

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        nonlocal untraced
        if "torch._dynamo" not in sys.modules:
            return function(*args, **kwargs)
        if untraced is None:
            untraced = sys.modules["torch"].compiler.disable(function)
        return untraced(*args, **kwargs)

    return call
