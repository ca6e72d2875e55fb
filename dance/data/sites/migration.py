"""Converts the states in pickles of earlier versions."""

from __future__ import annotations

from dataclasses import MISSING, fields
from typing import Any


def load_index(index: Any, state: dict[str, Any]) -> None:
    """Gives a `FolderIndex` the fields that were added later. Its class has the other defaults."""
    defaults = {x.name: x.default_factory() for x in fields(index) if x.default_factory is not MISSING}
    vars(index).update(defaults | state)


def load_dataset(dataset: Any, state: dict[str, Any]) -> None:
    """A `FolderDataset` of version 0.11 has no reader."""
    if "_fit" in state:
        type(dataset).__init__(dataset, state["_images"], state["_fit"])
    vars(dataset).update(state)
