"""Converts the fit.json of earlier releases on reading. A run keeps the recipe with which it began."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_FIRST_RECIPE = {
    "average_steps": 50,  # until 0.11, like the next two
    "classes": None,
    "teaches_classes": False,
    "keeps_variety": False,  # until 0.12, like the next
    "matches_masks": False,
}


def convert_description(values: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the stored fields of a `RunInfo`."""
    return {**_FIRST_RECIPE, **values}
