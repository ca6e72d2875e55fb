"""Converts the states of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def convert_division(state: Mapping[str, Any]) -> Any:
    """Takes a `DivisionState`."""
    return {"index": 0, "ending_stage": None, **state}
