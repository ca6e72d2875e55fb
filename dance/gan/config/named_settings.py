"""The settings of a run by name, as files and texts give them: `rounds`, `acgan.period`, `codecs.image`."""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import math
import types
import typing
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from dance.base.read_text import read_json, read_toml
from dance.gan.config import RunConfig
from dance.gan.config.settings import choices_of
from dance.gan.config.specs import ALIASES, CODEC_KINDS

_KINDS = {int: "a whole number", float: "a number", bool: "true or false", str: "a text"}
_OWN_FILE = "config.json"  # that a run writes


def flat(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns all settings by their names; those of groups dotted."""
    found: dict[str, Any] = {}
    for name, value in settings.items():
        is_group = isinstance(value, Mapping)
        found |= {f"{name}.{inner}": each for inner, each in value.items()} if is_group else {name: value}
    return found


def unknown(name: str) -> str:
    """Returns what is wrong with a name, and the nearest good one."""
    close = difflib.get_close_matches(name, kinds_by_name(), n=1)
    hint = f"did you mean {close[0]!r}?" if close else "`dance train --help` lists the settings"
    return f"unknown setting {name!r}; {hint}"


@cache
def kinds_by_name() -> dict[str, Any]:
    """Returns the kind of every setting by its name; those of groups dotted."""
    return dict(_walk(RunConfig, ""))


def _walk(kind: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    for name, hint in typing.get_type_hints(kind).items():
        if dataclasses.is_dataclass(hint):
            yield from _walk(hint, f"{prefix}{name}.")
        elif name == "codecs":
            yield from ((f"codecs.{kind}", str) for kind in sorted(CODEC_KINDS))
        elif name in {each.name for each in dataclasses.fields(kind)}:
            yield prefix + name, hint


def value_of(name: str, value: Any, kind: Any, place: str) -> Any:
    """Returns the value as JSON has it, converted from a text where it is one. place: begins an error."""
    origin, inside = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        if value is None or value == "None":
            return None
        (kind,) = (each for each in inside if each is not type(None))
        return value_of(name, value, kind, place)
    if origin is typing.Literal:
        if value not in inside:
            raise ValueError(f"{place}: {name}: unknown {value!r}; choose from {', '.join(choices_of(kind))}")
        return ALIASES.get(value, value)
    if origin is tuple:
        items = value.split() if isinstance(value, str) else value if isinstance(value, list) else [value]
        return [value_of(name, item, inside[0], place) for item in items]
    if kind is bool and isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    if kind in (int, float) and isinstance(value, (int, float, str)) and not isinstance(value, bool):
        with contextlib.suppress(ValueError, OverflowError):
            number = kind(value)
            if math.isfinite(number) and (isinstance(value, str) or number == value):
                return number
    elif type(value) is kind:
        return value
    raise ValueError(f"{place}: {name}: expected {_KINDS[kind]}, got {value!r}")


def named_in(path: Path) -> set[str]:
    """Returns the names of the settings in a file that `config_file` reads, those of groups dotted."""
    return {name.replace("-", "_") for name in flat(_read(path))}


def config_file(path: Path) -> RunConfig:
    """Returns the settings in a TOML or JSON file; what it does not name keeps its default.

    Groups are nested or dotted. A run's own config.json gives its settings, but not its folder: another run
    begins. Raises ValueError for an unknown name, with the nearest good one, and for a value of another kind.
    """
    values = _read(path)
    known = kinds_by_name()
    # `from_json` takes settings without `codecs` for those of a run of dance 0.1.
    given: dict[str, Any] = {} if path.name == _OWN_FILE and "codecs" not in values else {"codecs": {}}
    for name, value in flat(values).items():
        name = name.replace("-", "_")
        if name not in known:
            raise ValueError(f"--config: {path}: {unknown(name)}")
        if path.name == _OWN_FILE and name in ("out", "resume"):
            continue
        group, _, last = name.rpartition(".")
        place = given.setdefault(group, {}) if group else given
        place[last] = value_of(name, value, known[name], f"--config: {path}")
    return RunConfig.from_json(given)


def _read(path: Path) -> Mapping[str, Any]:
    """Returns what a file of settings holds. Raises ValueError where it holds none."""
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
    return values
