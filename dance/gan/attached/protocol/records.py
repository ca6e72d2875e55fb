"""Turns the dataclasses of messages into dictionaries, and checks received ones against the annotations."""

from __future__ import annotations

from dataclasses import is_dataclass
from typing import Any, TypeVar

import msgspec

_T = TypeVar("_T")


def to_dict(record: Any) -> dict[str, object]:
    """Returns the fields of a dataclass. Nested records become dictionaries too, but not the script's own."""
    return {name: _unfold(getattr(record, name)) for name in record.__dataclass_fields__}


def _unfold(value: object) -> object:
    if type(value) is list and value and _is_record(value[0]):
        return list(map(to_dict, value))
    return to_dict(value) if _is_record(value) else value


def _is_record(value: object) -> bool:
    return type(value).__module__.startswith("dance.") and is_dataclass(value)


def decode(value_type: type[_T], value: object) -> _T:
    """Returns ``value`` as ``value_type``, or raises ValueError."""
    try:
        return msgspec.convert(value, value_type)
    except msgspec.ValidationError as error:  # which is no ValueError in all versions
        raise ValueError(str(error)) from error
