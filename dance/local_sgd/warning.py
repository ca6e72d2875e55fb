"""Warnings of local SGD, which point to the user's line."""

import inspect
import os
import warnings


def warn(text: str) -> None:
    """Issues a warning that points to the caller of this package."""
    frame = inspect.currentframe()
    level = 1
    while frame is not None and os.path.dirname(frame.f_code.co_filename) == os.path.dirname(__file__):
        frame = frame.f_back
        level += 1
    warnings.warn(f"local_sgd: {text}", stacklevel=level)
