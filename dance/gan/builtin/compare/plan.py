"""Plans the runs of a comparison: it parses methods from texts, TOML or JSON, and pairs each with each seed.

A `source` is the text or the place in a file that a method comes from, for error messages.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, get_args

from dance.base.read_text import add_error_context, read_json, read_toml
from dance.base.records import convert
from dance.base.write_text import hash_text, make_file_name
from dance.gan.builtin.config import ALGORITHMS, RunConfig
from dance.gan.builtin.config.defaults import with_model_defaults
from dance.gan.builtin.config.named_settings import (
    describe_unknown_setting,
    flatten_settings,
    parse_setting,
    set_by_name,
    setting_types,
)
from dance.gan.builtin.config.specs import ALIASES, Algorithm
from dance.gan.builtin.config.validation import validate

_MAX_METHODS = 1000
_MAX_FILE_NBYTES = 10**6
# Settings that are the same for all methods, or decided by the comparison itself.
_COMMON_SETTINGS = ("algorithm", "seed", "simulate", "resume", "out", "data")
# The default schedule of evaluations: their number, and the ratio of one's round to that of the one before.
_NUM_POINTS = 16
_GROWTH = 1.3


@dataclass(frozen=True, kw_only=True)
class Method:
    """An algorithm and its overrides of the common settings: `{"codec": "int4", "flgan.epochs": 2}`."""

    label: str
    algorithm: str
    changes: Mapping[str, Any] = field(default_factory=dict)
    marked: bool = False
    """Whether its folder's name ends with a digest of the label, to avoid a clash with another method."""
    rival: bool = False
    """Whether it is a baseline that the comparison has added; its failure is not an error."""

    def config(self, base: RunConfig, *, seed: int, out: str) -> RunConfig:
        """Returns the config of a run; `base` has the common settings."""
        values = base.to_json() | {"algorithm": self.algorithm, "seed": seed, "out": out}
        for name, value in self.changes.items():
            set_by_name(values, name, value)
        return RunConfig.from_json(values)

    @property
    def slug(self) -> str:
        """The name of its folder."""
        name = make_file_name(self.label, fallback="method")
        return f"{name}-{hash_text(self.label)}" if self.marked else name


@dataclass(frozen=True, kw_only=True)
class PlannedRun:
    """A method with a seed; `config.out` is its folder."""

    method: Method
    seed: int
    config: RunConfig

    @property
    def folder(self) -> Path:
        return Path(self.config.out or "")

    @property
    def name(self) -> str:
        return f"{self.method.label}, seed {self.seed}"


def plan(
    methods: Sequence[Method], seeds: Sequence[int], base: RunConfig, out: Path, named: Collection[str] = ()
) -> list[PlannedRun]:
    """Returns the runs below `out`, seed by seed, so that every method has a first result early.

    `base` has the common settings, and `named` lists those of them that count even at their defaults.
    Raises ValueError for a config that cannot run, before any run starts.
    """
    # It needs torch, which --help does not.
    from dance.gan.one_shot.private.terms import apply_implied_settings

    if not seeds or len(set(seeds)) != len(seeds):
        raise ValueError(f"compare: --seeds: expected different seeds, got {list(seeds)}")
    runs = []
    for seed in seeds:
        for method in methods:
            config = method.config(base, seed=seed, out=str(out / method.slug / f"seed-{seed}"))
            if config.spec.pooled:  # a single node sends no bytes that could limit it
                config = dataclasses.replace(config, megabytes=None, evaluate_megabytes=())
            if not config.spec.private:  # a common --epsilon is meant only for private methods
                config = dataclasses.replace(config, epsilon=None, secure_sums=False, public_test=False)
            # Apply the defaults of privacy and of the model now, so that the config equals the saved one.
            config = apply_implied_settings(config)
            config = with_model_defaults(config, {*named, *method.changes})
            validate(config)
            runs.append(PlannedRun(method=method, seed=seed, config=config))
    return runs


def geometric_rounds(last_round: int, *, growth: float = _GROWTH) -> tuple[int, ...]:
    """Returns rounds up to `last_round` that are about evenly spaced on the logarithmic axis of a curve."""
    position: float = max(1, round(last_round / growth**_NUM_POINTS))
    rounds = {last_round}
    while round(position) < last_round:
        rounds.add(round(position))
        position = max(position * growth, position + 1)
    return tuple(sorted(rounds))


def parse_methods(texts: Sequence[str]) -> list[Method]:
    """Returns the methods of texts such as `md-gan`, `ac-gan:codec=int4,label=AC-GAN int4` or `plan.toml`.

    A file has a list `methods` of tables with `algorithm`, perhaps `label`, and settings; groups are nested
    or dotted. Raises ValueError for an unknown name or a value of the wrong type, with the closest name.
    """
    methods: list[Method] = []
    for text in texts:
        prefix, _, _ = text.partition(":")
        suffix = Path(text).suffix.lower()
        if prefix in get_args(Algorithm) or not suffix:
            methods.append(_parse_method_text(text))
        elif suffix in (".toml", ".json"):
            tables = _read_method_tables(Path(text).expanduser())
            for number, table in enumerate(tables, start=1):
                methods.append(_parse_method_table(table, f"{text}, method {number}"))
        else:
            raise ValueError(
                f"compare: {text!r}: expected an algorithm, or a list of methods as TOML or JSON"
            )
    if not methods:
        raise ValueError("compare: --methods: expected at least one, for example ac-gan md-gan")
    if len(methods) > _MAX_METHODS:
        raise ValueError(f"compare: expected at most {_MAX_METHODS:,} methods, got {len(methods):,}")
    _check_unique_labels(methods)
    return _with_unique_folders(methods)


def _check_unique_labels(methods: Sequence[Method]) -> None:
    labels: set[str] = set()
    for method in methods:
        if method.label in labels:
            raise ValueError(
                f"compare: two methods are called {method.label!r}; give one another name: "
                f'{method.algorithm}:label=... (in a file: label = "...")'
            )
        labels.add(method.label)


def _with_unique_folders(methods: Sequence[Method]) -> list[Method]:
    """Adds a digest to the folder name of each method whose label gives the same name as an earlier one."""
    folder_names: set[str] = set()
    unique_methods = []
    for method in methods:
        if method.slug in folder_names:
            method = dataclasses.replace(method, marked=True)
        folder_names.add(method.slug)
        unique_methods.append(method)
    return unique_methods


def _parse_method_text(text: str) -> Method:
    """Parses a text such as "ac-gan:codec=int4,label=AC-GAN int4"."""
    algorithm, _, settings_text = text.partition(":")
    pieces = settings_text.split(",") if settings_text else []
    settings: dict[str, str] = {}
    previous_name = None
    for piece in pieces:
        name, equals_sign, value = piece.partition("=")
        name = name.strip().replace("-", "_")
        looks_like_setting = name == "label" or name in setting_types() or "." in name
        if equals_sign and looks_like_setting:
            if name in settings:
                raise ValueError(f"compare: {text!r}: {name} is given twice; keep one of them")
            settings[name] = value.strip()
            previous_name = name
        elif previous_name is not None:  # a comma within a value, as in int8:block=256,rounding=nearest
            settings[previous_name] += f",{piece}"
        else:
            raise ValueError(f"compare: {text!r}: {describe_unknown_setting(name)}")
    return _build_method(algorithm, settings, text)


def _parse_method_table(table: Mapping[str, Any], source: str) -> Method:
    """Parses one entry of a file's list `methods`."""
    if "algorithm" not in table:
        raise ValueError(f"compare: {source}: every method needs an `algorithm`, got {table!r}")
    settings = {
        name.replace("-", "_"): value
        for name, value in flatten_settings(table).items()
        if name != "algorithm"
    }
    return _build_method(str(table["algorithm"]), settings, source)


def _build_method(algorithm: str, settings: Mapping[str, Any], source: str) -> Method:
    """Checks and converts a method's raw settings, which may include its "label"."""
    if algorithm not in get_args(Algorithm):
        raise ValueError(
            f"compare: {source!r}: unknown algorithm {algorithm!r}; choose from {', '.join(ALGORITHMS)}"
        )
    algorithm = ALIASES.get(algorithm, algorithm)
    changes = {}
    for name, value in settings.items():
        if name == "label":
            continue
        if name in _COMMON_SETTINGS:
            raise ValueError(f"compare: {source!r}: {name} is common to all methods; give it as a flag")
        changes[name] = parse_setting(name, value, f"compare: {source!r}")
    label = _clean_label(settings.get("label"), source)
    if not label:
        label = _default_label(algorithm, changes)
    return Method(label=label, algorithm=algorithm, changes=changes)


def _clean_label(label: object, source: str) -> str:
    """Returns the user's label as a stripped text, or "" if there is none."""
    if not label:
        return ""
    if isinstance(label, (bool, list)):
        raise ValueError(f"compare: {source!r}: label: expected a text, got {label!r}")
    # Non-breaking spaces look like ordinary ones, so two different labels would look equal.
    return str(label).replace("\u00a0", " ").replace("\u202f", " ").strip(" \0\t\r\n")


def _default_label(algorithm: str, changes: Mapping[str, object]) -> str:
    """Returns a label such as "fl-gan epochs=2"."""
    if not changes:
        return algorithm
    assignments = []
    for name, value in changes.items():
        _, _, short_name = name.rpartition(".")
        assignments.append(f"{short_name}={value}")
    return f"{algorithm} {', '.join(assignments)}"


def _read_method_tables(path: Path) -> list[dict[str, Any]]:
    """Returns the list `methods` of a TOML or JSON file; a JSON file may also be just that list."""
    with add_error_context("compare: "):
        values = read_json(path, _MAX_FILE_NBYTES) if path.suffix.lower() == ".json" else read_toml(path)
    if not isinstance(values, dict):
        values = {"methods": values}
    for name in sorted({"seeds", "jobs", *setting_types()} & values.keys()):
        raise ValueError(
            f"compare: {path}: {name!r} beside the list `methods` does nothing; give it as a flag or "
            "within a method"
        )
    with add_error_context(f"compare: {path}: expected a list `methods` of tables: "):
        return convert(values.get("methods"), list[dict[str, Any]])
