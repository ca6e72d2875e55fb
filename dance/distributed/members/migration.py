"""Converts the records that an earlier release has left in a store which outlives its runs."""

from __future__ import annotations

from typing import Any


def convert_history(values: list[Any]) -> list[Any]:
    """Up to version 0.6 a `History` had four fields, and any run could be resumed."""
    return [*values, True, False] if len(values) == 4 else values
