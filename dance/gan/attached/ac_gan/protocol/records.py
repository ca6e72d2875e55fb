"""Turns the dataclasses of messages into dictionaries."""

from __future__ import annotations

from dataclasses import is_dataclass
from typing import Any


def to_dict(record: Any) -> dict[str, object]:
    """Returns the fields of a dataclass. Nested records become dictionaries too, but not the script's own."""
    return {name: _unfold(getattr(record, name)) for name in record.__dataclass_fields__}


def _unfold(value: object) -> object:
    if type(value) is list and value and _is_record(value[0]):
        return list(map(to_dict, value))
    return to_dict(value) if _is_record(value) else value


def _is_record(value: object) -> bool:
    return type(value).__module__.startswith("dance.") and is_dataclass(value)
