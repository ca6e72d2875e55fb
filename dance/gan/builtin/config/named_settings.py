"""The settings of a run by dotted name, as in files and strings: `rounds`, `acgan.period`, `codecs.image`.

A run's settings are layers of such dicts: defaults, a file, a stored run or the hub's, and the *given* ones.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import json
import types
import typing
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from dance.base.read_text import add_error_context, read_json, read_toml
from dance.base.records import RecordError, convert
from dance.gan.builtin.config import LossName, RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.migration import RETIRED_SETTINGS, migrate_settings
from dance.gan.builtin.config.objects import FROM_PYTHON
from dance.gan.builtin.config.settings import ALIASES, CODEC_KINDS

Settings = Mapping[str, Any]
_RUN_CONFIG_FILE = "config.json"  # a run saves its settings under this name


def flatten_settings(settings: Settings) -> dict[str, Any]:
    """Flattens one level of nested settings to dotted names."""
    flat_settings: dict[str, Any] = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            flat_settings |= {f"{name}.{member}": member_value for member, member_value in value.items()}
        else:
            flat_settings[name] = value
    return flat_settings


def list_settings(config: RunConfig) -> dict[str, Any]:
    """Returns all settings as they are read from a file: with lists for tuples, and Python's own floats."""
    return flatten_settings(json.loads(json.dumps(config.to_json(), default=repr)))


def list_given(config: RunConfig, named: Collection[str] = ()) -> dict[str, Any]:
    """Returns the settings that differ from their defaults, and the ``named`` ones in any case."""
    defaults = list_settings(RunConfig())
    objects = flatten_settings(vars(config))  # with the policies and losses, which JSON lacks
    return {
        name: objects[name] if value == FROM_PYTHON else value
        for name, value in list_settings(config).items()
        if name in named or value != defaults.get(name)
    }


def apply_settings(config: RunConfig, settings: Settings) -> RunConfig:
    """Returns the config with these settings. A group keeps the members that they do not name."""
    fields = dict(vars(config))
    for name, value in settings.items():
        group, _, member = name.rpartition(".")
        if group == "codecs":
            fields[group] = {**fields[group], member: value}
        elif group:
            fields[group] = dataclasses.replace(fields[group], **{member: value})
        else:
            fields[name] = tuple(value) if isinstance(value, list) else value
    return RunConfig(**fields)


def describe_unknown_setting(name: str) -> str:
    """Returns the error text for an unknown setting, with the closest valid name."""
    if name in RETIRED_SETTINGS:
        return f"the setting {name!r} no longer exists; drop it"
    matches = difflib.get_close_matches(name, setting_types(), n=1)
    hint = f"did you mean {matches[0]!r}?" if matches else "`dance train --help` lists the settings"
    return f"unknown setting {name!r}; {hint}"


@cache
def setting_types() -> dict[str, Any]:
    """Returns the type that every setting has in a file, by its dotted name."""
    return dict(_walk_fields(RunConfig, ""))


def _walk_fields(config_class: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yields the dotted name and the type hint of each setting in a dataclass and its nested dataclasses."""
    hints = typing.get_type_hints(config_class, include_extras=True)
    for field in dataclasses.fields(config_class):
        hint = hints[field.name]
        if dataclasses.is_dataclass(hint):
            yield from _walk_fields(hint, f"{prefix}{field.name}.")
        elif field.name == "codecs":
            for message_kind in sorted(CODEC_KINDS):
                yield f"codecs.{message_kind}", str
        elif field.name in ("codec", "topology", "links"):  # Python may also give them objects
            yield field.name, str | None
        else:
            yield prefix + field.name, LossName if field.name == "loss" else hint


def _list_parts(hint: object) -> list[object]:
    """Returns a type, the types within it, and the values of its literals."""
    return [hint, *(part for argument in typing.get_args(hint) for part in _list_parts(argument))]


def _list_choices(name: str) -> list[str]:
    parts = _list_parts(setting_types().get(name))
    return [part for part in parts if isinstance(part, str) and part not in ALIASES]


def describe_problem(name: str, error: RecordError) -> str:
    """Returns why a value does not fit the setting `name`, with the choices if it has any."""
    choices = _list_choices(name)
    return f"{error.problem}; choose from {', '.join(choices)}" if choices else error.problem


def parse_setting(name: str, value: Any, source: str) -> Any:
    """Returns a setting's value as JSON. It may be written as on the command line.

    Raises ValueError, beginning with `source`, if the name is unknown or the value does not fit.
    """
    if name not in setting_types():
        raise ValueError(f"{source}: {describe_unknown_setting(name)}")
    hint = setting_types()[name]
    parts = _list_parts(hint)
    if value in (None, "None") and types.NoneType in parts:
        return None
    if tuple in map(typing.get_origin, parts) and not isinstance(value, list):
        value = value.split() if isinstance(value, str) else [value]
    elif float in parts and isinstance(value, str):
        with contextlib.suppress(ValueError):
            value = float(value)  # msgspec refuses ".5"
    try:
        value = convert(value, hint, strict=False)
    except RecordError as error:
        raise ValueError(f"{source}: {name}: {describe_problem(name, error)}") from None
    if isinstance(value, tuple):
        return list(value)
    return ALIASES.get(value, value) if _list_choices(name) else value


def read_config_file(path: Path) -> dict[str, Any]:
    """Returns the settings in a TOML or JSON file, whose groups are nested or dotted.

    From a run's own config.json, `out` and `resume` are ignored, so a new run starts. Raises ValueError for
    an unknown name, with the closest valid one, and for a wrong type.
    """
    if path.suffix.lower() not in (".toml", ".json"):
        raise ValueError(f"--config: expected a file .toml or .json, got {path}")
    is_json = path.suffix.lower() == ".json"  # as runs of any version have saved their settings
    with add_error_context("--config: "):
        values = read_json(path) if is_json else read_toml(path)
    with add_error_context(f"--config: {path}: "):
        values = migrate_settings(convert(values, dict[str, Any])) if is_json else values
    settings = {}
    for key, value in flatten_settings(reveal_data(values, path.parent)).items():
        name = key.replace("-", "_")
        if path.name != _RUN_CONFIG_FILE or name not in ("out", "resume"):
            settings[name] = parse_setting(name, value, f"--config: {path}")
    return settings
