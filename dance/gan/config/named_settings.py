"""The settings of a run by dotted name, as in files and strings: `rounds`, `acgan.period`, `codecs.image`."""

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
    """Flattens nested settings to dotted names."""
    found: dict[str, Any] = {}
    for name, value in settings.items():
        is_group = isinstance(value, Mapping)
        found |= {f"{name}.{inner}": each for inner, each in value.items()} if is_group else {name: value}
    return found


def unknown(name: str) -> str:
    """Returns the error text for an unknown setting, with the closest valid name."""
    close = difflib.get_close_matches(name, kinds_by_name(), n=1)
    hint = f"did you mean {close[0]!r}?" if close else "`dance train --help` lists the settings"
    return f"unknown setting {name!r}; {hint}"


@cache
def kinds_by_name() -> dict[str, Any]:
    """Returns the type of every setting by its dotted name."""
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
    """Returns a checked JSON value of type `kind`, parsing strings. place: the prefix of error messages."""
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
    """Returns the dotted names of the settings in a file that `config_file` reads."""
    return {name.replace("-", "_") for name in flat(_read(path))}


def config_file(path: Path) -> RunConfig:
    """Returns the settings in a TOML or JSON file; omitted ones keep their defaults.

    Groups are nested or dotted. From a run's own config.json, `out` and `resume` are ignored, so a new run
    starts. Raises ValueError for an unknown name, with the closest valid one, and for a wrong type.
    """
    values = _read(path)
    known = kinds_by_name()
    # `from_json` treats settings without `codecs` as those of a run of dance 0.1.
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
    return values
