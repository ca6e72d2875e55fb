"""The runs of a comparison: methods, from texts or a TOML or JSON file, times seeds."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, get_args

from dance.base.read_text import located, read_json, read_toml
from dance.base.write_text import digest, file_name
from dance.gan.config import ALGORITHMS, RunConfig
from dance.gan.config.defaults import with_model_defaults
from dance.gan.config.named_settings import flat, kinds_by_name, unknown, value_of
from dance.gan.config.specs import ALIASES, Algorithm
from dance.gan.config.validation import validate

_MOST = 1000
_LARGEST = 10**6  # bytes of a file of methods
# Settings that are the same for all methods, or decided by the comparison itself.
_COMMON = ("algorithm", "seed", "simulate", "resume", "out", "data")
# Evaluations of a run whose common settings do not say when: their number, and how their distances grow.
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
            group, _, last = name.rpartition(".")
            if group:
                values[group] = values[group] | {last: value}
            else:
                values[last] = value
        return RunConfig.from_json(values)

    @property
    def slug(self) -> str:
        """The name of its folder."""
        name = file_name(self.label, fallback="method")
        return f"{name}-{digest(self.label)}" if self.marked else name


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

    base: the common settings. named: those of them that count even at their defaults.
    Raises ValueError for a config that cannot run, before any run starts.
    """
    from dance.gan.algorithms.moments.terms import settled  # it needs torch, which --help does not

    if not seeds or len(set(seeds)) != len(seeds):
        raise ValueError(f"compare: --seeds: expected different seeds, got {list(seeds)}")
    runs = []
    for seed in seeds:
        for method in methods:
            config = method.config(base, seed=seed, out=str(out / method.slug / f"seed-{seed}"))
            if config.spec.pooled:  # it has no bytes to be limited by
                config = dataclasses.replace(config, megabytes=None, evaluate_megabytes=())
            if not config.spec.private:  # the only one that a common --epsilon can be for
                config = dataclasses.replace(config, epsilon=None, secure_sums=False, public_test=False)
            config = with_model_defaults(
                settled(config), {*named, *method.changes}
            )  # as the run will save it
            validate(config)
            runs.append(PlannedRun(method=method, seed=seed, config=config))
    return runs


def growing(last: int, *, first: int | None = None, growth: float = _GROWTH) -> tuple[int, ...]:
    """Returns rounds at growing distances up to `last`: early ones too, as curves have logarithmic axes."""
    at = float(first or max(1, round(last / growth**_NUM_POINTS)))
    rounds = [last]
    while round(at) < last:
        rounds.append(round(at))
        at = max(at * growth, at + 1)
    return tuple(sorted(set(rounds)))


def parse_methods(texts: Sequence[str]) -> list[Method]:
    """Returns the methods of texts such as `md-gan`, `ac-gan:codec=int4,label=AC-GAN int4` or `plan.toml`.

    A file has a list `methods` of tables with `algorithm`, perhaps `label`, and settings; groups are nested
    or dotted. Raises ValueError for an unknown name or a value of the wrong type, with the closest name.
    """
    methods: list[Method] = []
    for text in texts:
        if text.partition(":")[0] in get_args(Algorithm) or not Path(text).suffix:
            methods.append(_from_text(text))
            continue
        if Path(text).suffix.lower() not in (".toml", ".json"):
            raise ValueError(
                f"compare: {text!r}: expected an algorithm, or a list of methods as TOML or JSON"
            )
        tables = enumerate(_tables(Path(text).expanduser()), start=1)
        methods += [_from_table(table, f"{text}, method {number}") for number, table in tables]
    if not methods:
        raise ValueError("compare: --methods: expected at least one, for example ac-gan md-gan")
    if len(methods) > _MOST:
        raise ValueError(f"compare: expected at most {_MOST:,} methods, got {len(methods):,}")
    labels: set[str] = set()
    folders: set[str] = set()
    for k, method in enumerate(methods):
        if method.label in labels:
            raise ValueError(
                f"compare: two methods are called {method.label!r}; give one another name: "
                f'{method.algorithm}:label=... (in a file: label = "...")'
            )
        labels.add(method.label)
        if method.slug in folders:
            methods[k] = dataclasses.replace(method, marked=True)
        folders.add(methods[k].slug)
    return methods


def _from_text(text: str) -> Method:
    algorithm, _, rest = text.partition(":")
    changes: dict[str, str] = {}
    last = ""
    for piece in rest.split(",") if rest else []:
        name, equals, value = piece.partition("=")
        name = name.strip().replace("-", "_")
        if equals and (name == "label" or name in kinds_by_name() or "." in name):
            if name in changes:
                raise ValueError(f"compare: {text!r}: {name} is given twice; keep one of them")
            changes[name], last = value.strip(), name
        elif last:  # a comma within a value, as in int8:block=256,rounding=nearest
            changes[last] += f",{piece}"
        else:
            raise ValueError(f"compare: {text!r}: {unknown(name)}")
    return _method(algorithm, changes, text)


def _from_table(table: object, place: str) -> Method:
    if not isinstance(table, Mapping) or "algorithm" not in table:
        raise ValueError(f"compare: {place}: every method needs an `algorithm`, got {table!r}")
    changes = {name.replace("-", "_"): value for name, value in flat(table).items() if name != "algorithm"}
    return _method(str(table["algorithm"]), changes, place)


def _method(algorithm: str, changes: Mapping[str, Any], place: str) -> Method:
    if algorithm not in get_args(Algorithm):
        raise ValueError(
            f"compare: {place!r}: unknown algorithm {algorithm!r}; choose from {', '.join(ALGORITHMS)}"
        )
    algorithm, known, good = ALIASES.get(algorithm, algorithm), kinds_by_name(), {}
    for name, value in changes.items():
        if name == "label":
            continue
        if name not in known:
            raise ValueError(f"compare: {place!r}: {unknown(name)}")
        if name in _COMMON:
            raise ValueError(f"compare: {place!r}: {name} is common to all methods; give it as a flag")
        good[name] = value_of(name, value, known[name], f"compare: {place!r}")
    plain = ", ".join(f"{name.rpartition('.')[2]}={value}" for name, value in good.items())
    given = changes.get("label") or ""
    if isinstance(given, (bool, list)):
        raise ValueError(f"compare: {place!r}: label: expected a text, got {given!r}")
    # Non-breaking spaces look like ordinary ones, so two different labels would look equal.
    label = str(given).replace("\u00a0", " ").replace("\u202f", " ").strip(" \0\t\r\n")
    label = label or (f"{algorithm} {plain}" if plain else algorithm)
    return Method(label=label, algorithm=algorithm, changes=good)


def _tables(path: Path) -> list[Any]:
    if not path.exists():
        raise ValueError(f"compare: {path} does not exist; it would hold a list of methods")
    with located("compare: "):
        values = read_json(path, _LARGEST) if path.suffix.lower() == ".json" else read_toml(path)
    tables = values.get("methods") if isinstance(values, Mapping) else values
    if not isinstance(tables, list):
        raise ValueError(f"compare: {path}: expected a list `methods`, got {type(tables).__name__}")
    common = {"seeds", "jobs", *kinds_by_name()} & set(values if isinstance(values, Mapping) else ())
    if common:
        raise ValueError(
            f"compare: {path}: {min(common)!r} beside the list `methods` does nothing; give it as a flag or "
            "within a method"
        )
    return tables
