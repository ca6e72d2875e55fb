"""Keeps torch.compile from tracing into code that it cannot follow: collectives, and users' codecs."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


def run_eagerly(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """Makes ``function`` end a graph, like `torch.compiler.disable`, but without importing the compiler."""
    untraced: Callable[_P, _T] | None = None

    @wraps(function)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> _T:
        nonlocal untraced
        if "torch._dynamo" not in sys.modules:
            return function(*args, **kwargs)
        if untraced is None:
            untraced = sys.modules["torch"].compiler.disable(function)
        return untraced(*args, **kwargs)

    return call
