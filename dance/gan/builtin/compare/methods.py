"""The methods of a comparison, from texts, TOML or JSON."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from dance.base.read_text import add_error_context, read_json, read_toml
from dance.base.records import convert
from dance.gan.builtin.config.named_settings import flatten_settings, parse_setting, setting_types

_COMMON_SETTINGS = ("seed", "simulate", "resume", "out", "data")


class Method(NamedTuple):
    """``settings`` are by dotted name, and include the algorithm."""

    label: str
    settings: Mapping[str, Any]


def parse_methods(texts: Sequence[str]) -> list[Method]:
    """Returns the methods of texts such as `md-gan`, `ac-gan:codec=int4,label=AC-GAN int4` or `plan.toml`.

    A file has a list `methods` of tables with `algorithm`, perhaps `label`, and settings. Raises ValueError
    for an unknown name, a value of the wrong type, or a repeated label.
    """
    methods: list[Method] = []
    for text in texts:
        if Path(text.partition(":")[0]).suffix:
            methods += _read_methods(Path(text).expanduser())
        else:
            methods.append(_make_method(_split_settings(text), f"compare: {text!r}"))
    if not methods:
        raise ValueError("compare: --methods: expected at least one, for example ac-gan md-gan")
    [(label, count)] = Counter(method.label for method in methods).most_common(1)
    if count > 1:
        raise ValueError(f"compare: two methods are called {label!r}; give one another name with label=...")
    return methods


def _split_settings(text: str) -> dict[str, str]:
    """A comma belongs to the value, as in int8:block=256,rounding=nearest, unless a setting follows it."""
    algorithm, _, rest = text.partition(":")
    names = "|".join(name.replace("_", "[_-]") for name in ("label", *setting_types()) if "." not in name)
    settings = {"algorithm": algorithm}
    for piece in re.split(rf",\s*(?=(?:{names}|[\w-]+\.[\w-]+)\s*=)", rest) if rest else ():
        name, _, value = map(str.strip, piece.partition("="))
        if name in settings:
            raise ValueError(f"compare: {text!r}: {name} is given twice; keep one of them")
        settings[name] = value
    return settings


def _read_methods(path: Path) -> Iterator[Method]:
    if path.suffix.lower() not in (".toml", ".json"):
        raise ValueError(f"compare: {path}: expected an algorithm, or a list of methods as TOML or JSON")
    with add_error_context("compare: "):
        values = read_json(path) if path.suffix.lower() == ".json" else read_toml(path)
    if not isinstance(values, dict):
        values = {"methods": values}
    if names := values.keys() & {"seeds", "jobs", *setting_types()}:
        raise ValueError(
            f"compare: {path}: {min(names)!r} beside the list `methods` does nothing; give it as a flag or "
            "within a method"
        )
    with add_error_context(f"compare: {path}: expected a list `methods` of tables: "):
        tables = convert(values.get("methods"), list[dict[str, Any]])
    for number, table in enumerate(tables, start=1):
        yield _make_method(flatten_settings(table), f"compare: {path}, method {number}")


def _make_method(values: Mapping[str, Any], source: str) -> Method:
    values = {name.replace("-", "_"): value for name, value in values.items()}
    label = re.sub("[\u00a0\u202f]", " ", str(values.pop("label", None) or "")).strip()
    if "algorithm" not in values:
        raise ValueError(f"{source}: every method needs an `algorithm`")
    if names := values.keys() & _COMMON_SETTINGS:
        raise ValueError(f"{source}: {min(names)} is common to all methods; give it as a flag")
    settings = {name: parse_setting(name, value, source) for name, value in values.items()}
    changes = [f"{name.rpartition('.')[2]}={settings[name]}" for name in settings if name != "algorithm"]
    return Method(label or f"{settings['algorithm']} {', '.join(changes)}".strip(), settings)
