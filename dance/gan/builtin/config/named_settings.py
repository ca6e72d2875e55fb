"""The settings of a run by dotted name, as in files and strings: `rounds`, `acgan.period`, `codecs.image`."""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import math
import types
import typing
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from dance.base.read_text import read_json, read_toml
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.migration import migrate_settings
from dance.gan.builtin.config.settings import choices_of
from dance.gan.builtin.config.specs import ALIASES, CODEC_KINDS

_TYPE_DESCRIPTIONS = {int: "a whole number", float: "a number", bool: "true or false", str: "a text"}
_RUN_CONFIG_FILE = "config.json"  # a run saves its settings under this name


def flatten_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Flattens one level of nested settings to dotted names."""
    flat_settings = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            for member_name, member_value in value.items():
                flat_settings[f"{name}.{member_name}"] = member_value
        else:
            flat_settings[name] = value
    return flat_settings


def describe_unknown_setting(name: str) -> str:
    """Returns the error text for an unknown setting, with the closest valid name."""
    matches = difflib.get_close_matches(name, setting_types(), n=1)
    hint = f"did you mean {matches[0]!r}?" if matches else "`dance train --help` lists the settings"
    return f"unknown setting {name!r}; {hint}"


@cache
def setting_types() -> dict[str, Any]:
    """Returns the type of every setting by its dotted name."""
    return dict(_walk_fields(RunConfig, ""))


def _walk_fields(config_class: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yields the dotted name and the type hint of each setting in a dataclass and its nested dataclasses."""
    hints = typing.get_type_hints(config_class)
    for field in dataclasses.fields(config_class):
        hint = hints[field.name]
        if dataclasses.is_dataclass(hint):
            yield from _walk_fields(hint, f"{prefix}{field.name}.")
        elif field.name == "codecs":
            for message_kind in sorted(CODEC_KINDS):
                yield f"codecs.{message_kind}", str
        else:
            yield prefix + field.name, hint


def parse_setting(name: str, value: Any, hint: Any, source: str) -> Any:
    """Returns a setting's value as the JSON value that its type `hint` asks for, parsing strings.

    Raises ValueError, beginning with `source` and `name`, if the value does not fit.
    """
    origin = typing.get_origin(hint)
    type_args = typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):  # always `T | None`
        if value is None or value == "None":
            return None
        (inner_hint,) = set(type_args) - {types.NoneType}
        return parse_setting(name, value, inner_hint, source)
    if origin is typing.Literal:
        if value not in type_args:
            raise ValueError(
                f"{source}: {name}: unknown {value!r}; choose from {', '.join(choices_of(hint))}"
            )
        return ALIASES.get(value, value)
    if origin is tuple:
        element_hint = type_args[0]
        return [parse_setting(name, element, element_hint, source) for element in _split_elements(value)]

    if hint in (int, float):
        number = _parse_number(value, hint)
        if number is not None:
            return number
    elif hint is bool and isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    elif type(value) is hint:
        return value
    raise ValueError(f"{source}: {name}: expected {_TYPE_DESCRIPTIONS[hint]}, got {value!r}")


def _split_elements(value: object) -> Sequence[object]:
    """Returns the elements for a tuple setting: the words of a string, a list as it is, or the one value."""
    if isinstance(value, str):
        return value.split()
    if isinstance(value, list):
        return value
    return [value]


def _parse_number(value: object, number_type: type[int] | type[float]) -> float | None:
    """Converts a number or a string to `number_type`. Returns None unless the result is finite and exact."""
    if isinstance(value, bool) or not isinstance(value, (int, float, str)):
        return None
    with contextlib.suppress(ValueError, OverflowError):
        number = number_type(value)
        is_exact = isinstance(value, str) or number == value
        if math.isfinite(number) and is_exact:
            return number
    return None


def read_setting_names(path: Path) -> set[str]:
    """Returns the dotted names of the settings in a file that `read_config_file` reads."""
    return {name.replace("-", "_") for name in flatten_settings(_read_settings(path))}


def read_config_file(path: Path) -> RunConfig:
    """Returns the settings in a TOML or JSON file; omitted ones keep their defaults.

    Groups are nested or dotted. From a run's own config.json, `out` and `resume` are ignored, so a new run
    starts. Raises ValueError for an unknown name, with the closest valid one, and for a wrong type.
    """
    values = reveal_data(_read_settings(path), path.parent)
    hints = setting_types()
    source = f"--config: {path}"
    is_saved_by_run = path.name == _RUN_CONFIG_FILE
    settings: dict[str, Any] = {}
    for key, value in flatten_settings(values).items():
        name = key.replace("-", "_")
        if name not in hints:
            raise ValueError(f"{source}: {describe_unknown_setting(name)}")
        if is_saved_by_run and name in ("out", "resume"):
            continue
        set_by_name(settings, name, parse_setting(name, value, hints[name], source))
    return RunConfig.from_json(settings)


def set_by_name(settings: dict[str, Any], name: str, value: object) -> None:
    """Stores a value in nested settings under its dotted name."""
    group, _, member_name = name.rpartition(".")
    if group:
        settings[group] = {**settings.get(group, {}), member_name: value}
    else:
        settings[name] = value


def _read_settings(path: Path) -> Mapping[str, Any]:
    """Returns the content of a settings file. Raises ValueError if it is missing or malformed."""
    if path.suffix.lower() not in (".toml", ".json"):
        raise ValueError(f"--config: expected a file .toml or .json, got {path}")
    if not path.exists():
        raise ValueError(f"--config: {path} does not exist")
    try:
        values = read_json(path) if path.suffix.lower() == ".json" else read_toml(path)
    except ValueError as error:
        raise ValueError(f"--config: {error}") from None
    if not isinstance(values, Mapping):
        raise ValueError(f"--config: {path}: expected settings by name, got {type(values).__name__}")
    if path.suffix.lower() == ".json":  # as runs of any version have saved them
        return migrate_settings(values)
    return values
