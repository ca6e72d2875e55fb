"""`dance race`: the strategies train the same small model over one modelled link."""

from __future__ import annotations

import json
import math
import runpy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from dance.base.files import plain, write_atomic
from dance.base.threads import torch_threads
from dance.base.write_text import in_terminal, print_rows, visible

if TYPE_CHECKING:
    from dance.race import Point, Strategy
    from dance.race.outcome import Outcome

DESCRIPTION = """Simulate training over a slow link with each communication strategy, and see which one is as
accurate as DDP first. All workers run in this process with the same optimizer, and time is modelled. Training
and packets are real, but the strategies are copies of the methods: "dance" is not LocalSGD itself. Digits
take a minute or two, all tasks about half an hour.

examples:
  dance race
  dance race --full
  dance race --mbps 100 --workers 8
  dance race --task fashion-mnist --by-class --only DDP DiLoCo dance
  dance race --add mine.py    # a file with a class like those in dance/race/strategies.py"""

_WIDTH = 40
_MOST_WORKERS = 64
_EVERY_S = 0.2  # between refreshes of the live table

TaskName = Literal["digits", "fashion-mnist", "text"]
# The strategies of the by-class race of --full; all would take too long.
_BY_CLASS = ("alone", "DDP", "averaging", "SparseLoCo", "dance", "averaging, fitted", "dance, fitted")
_FULL: tuple[tuple[TaskName, bool], ...] = (
    ("digits", False),
    ("fashion-mnist", False),
    ("fashion-mnist", True),
    ("text", False),
)


@dataclass(frozen=True, kw_only=True)
class RaceConfig:
    """The flags of `dance race`."""

    task: TaskName = "digits"
    """Handwritten digits; clothes, by a convolutional network; or Python's source code, by a transformer."""
    optimizer: Literal["muon", "adamw"] = "muon"
    """Optimizer of the workers, the same for all strategies."""
    workers: int = 4
    """Number of workers, each with its own part of the data."""
    by_class: bool = False
    """Non-IID data: give each worker a few classes, not a random part."""
    full: bool = False
    """Run all tasks, and fashion-mnist a second time by class."""
    mbps: float = 1.0
    """Rate of each worker's link in Mbit/s. For the 50,000 parameters of the digits' model 1 Mbit/s is what
    100 Mbit/s are for 5 million."""
    latency_ms: float = 25.0
    """Latency of each message."""
    step_ms: float = 20.0
    """Time of a training step without messages."""
    steps: int = 0
    """Training steps; 0: as many as the task needs."""
    seeds: int = 1
    """Runs of each strategy; the table shows their means."""
    only: tuple[str, ...] = ()
    """Strategies that take part, by their names in the table; none given: all that suit the task.
    'alone, Muon', 'DDP, Muon' and 'dance, AdamW' keep their optimizer and take part only if named here."""
    add: tuple[Path, ...] = ()
    """Python files with more strategies."""
    out: Path = Path("race.svg")
    """SVG file for the curves; the numbers go into a .json file beside it."""


def races(config: RaceConfig) -> list[RaceConfig]:
    """Returns the races to run, each with its own file: one, or those of --full."""
    if not config.full:
        return [config]
    if config.task != "digits" or config.by_class:
        raise ValueError("race: --full runs all tasks; leave --task and --by-class out")
    found = []
    for task, by_class in _FULL:
        suffix = f"{'-by-class' if by_class else ''}{config.out.suffix}"
        out = config.out if task == "digits" else config.out.with_name(f"{config.out.stem}-{task}{suffix}")
        only = config.only or (_BY_CLASS if by_class and not config.add else ())
        found.append(replace(config, full=False, task=task, by_class=by_class, only=only, out=out))
    return found


def race(config: RaceConfig) -> list[Outcome]:
    """Runs the race with a live table, writes its files, and returns the table."""
    from dance.race import TASKS, Network
    from dance.race.outcome import outcomes, svg_of
    from dance.race.running import train_all
    from dance.race.sweep import tuned

    _check(config)
    strategies = _chosen(config)
    network = Network(
        workers=config.workers, mbps=config.mbps, latency_ms=config.latency_ms, step_ms=config.step_ms
    )
    task = TASKS[config.task]()
    curves: dict[str, list[list[Point]]] = {kind.title(): [] for kind in strategies}
    together = max(1, _MOST_WORKERS // config.workers)  # strategies that fit into one process

    with torch_threads(1), _live(curves) as show:  # operations are too small for more threads
        for seed, first in product(range(config.seeds), range(0, len(strategies), together)):
            some = strategies[first : first + together]
            for kind in some:
                curves[kind.title()].append([])
            made = [tuned(kind, config.task, config.optimizer) for kind in some]
            steps = config.steps or task.steps
            for each, point in train_all(
                made, task, network, steps, seed, by_class=config.by_class, guard=_named
            ):
                curves[each.title()][-1].append(point)
                show()
    found = outcomes(curves)
    data = f"{task.name}{', by class' if config.by_class else ''}"
    setting = f"{config.workers} workers, {config.optimizer}, {config.mbps:g} Mbit/s"
    title = f"Simulated test error in %: {data}, {setting}"
    write_atomic(config.out, svg_of(curves, title).encode())
    figures = plain({"simulated": True, "config": asdict(config), "results": [*map(asdict, found)]})
    write_atomic(config.out.with_suffix(".json"), (json.dumps(figures, indent=1) + "\n").encode())
    return found


def print_table(config: RaceConfig, found: Sequence[Outcome]) -> None:
    """Prints the table at the end, and the result in one sentence."""
    from dance.race.outcome import COLUMNS, cells, last_line

    has_target = any(each.name == "DDP" for each in found)
    print_rows(
        COLUMNS, [[name, when if has_target else "-", *rest] for name, when, *rest in map(cells, found)]
    )
    note = f"simulated, with --optimizer {config.optimizer}: copies of the methods, not LocalSGD itself"
    note += "\nas accurate as DDP: within one point of its final accuracy, at some time" * has_target
    print(visible(f"{note}\n{config.out} shows the curves\n{last_line(found)}", lines=True))


def _check(config: RaceConfig) -> None:
    least = {"workers": 1, "steps": 0, "seeds": 1, "latency_ms": 0.0, "step_ms": 0.0}
    for name, bound in least.items():
        value = getattr(config, name)
        if not bound <= value < math.inf:
            raise ValueError(f"race: --{name.replace('_', '-')}: expected at least {bound:g}, got {value}")
    if not 0.0 < config.mbps < math.inf:
        raise ValueError(f"race: --mbps: expected a rate above 0, got {config.mbps}")
    if config.workers > _MOST_WORKERS:
        raise ValueError(
            f"race: --workers: at most {_MOST_WORKERS} fit into one process, got {config.workers}"
        )
    if config.out.suffix != ".svg" or not config.out.parent.is_dir():
        raise ValueError(f"race: --out: expected a file name.svg in an existing folder, got {config.out}")


@contextmanager
def _named(strategy: Strategy) -> Iterator[None]:
    """Names the strategy in an error of a class that a user has added."""
    try:
        yield
    except Exception as error:
        if not _is_strategy(type(strategy)):
            raise
        text = f"race: {strategy.title()}: {type(error).__name__}: {error}; DANCE_TRACEBACK=1 shows the line"
        raise ValueError(text) from error


def _chosen(config: RaceConfig) -> list[type[Strategy]]:
    """Returns the strategies that take part. Raises ValueError for a bad --only or --add."""
    from dance.race.strategies import OWN_OPTIMIZER, STRATEGIES

    known = {each.title(): each for each in STRATEGIES}
    for path in config.add:
        if not path.is_file():
            raise ValueError(f"race: --add {path}: no such file")
        here = [each for each in runpy.run_path(str(path)).values() if _is_strategy(each)]
        if not here:
            raise ValueError(f"race: --add {path}: no class of dance.race.Strategy in it")
        known |= {each.title(): each for each in here}
    for name in config.only:
        if name not in known:
            raise ValueError(f"race: --only {name!r}: choose from {', '.join(map(repr, known))}")
    if config.only:
        return [known[name] for name in known if name in config.only]
    quick = [each for each in known.values() if config.task != "digits" or not each.slow]
    return [each for each in quick if each not in OWN_OPTIMIZER and (config.by_class or not each.skewed)]


def _is_strategy(value: Any) -> bool:
    from dance.race import Strategy
    from dance.race.strategies import STRATEGIES

    own = isinstance(value, type) and issubclass(value, Strategy) and value is not Strategy
    return own and value not in STRATEGIES


@contextmanager
def _live(curves: Mapping[str, Sequence[Sequence[Point]]]) -> Iterator[Callable[[], None]]:
    """Shows the curves while they grow, if output is a terminal; yields a function that redraws them."""
    from rich.console import Console
    from rich.live import Live

    console = Console(highlight=False)
    if not console.is_terminal:
        yield lambda: None
        return
    with Live(console=console, refresh_per_second=1 / _EVERY_S, transient=True) as live:
        yield lambda: live.update(_strips(curves))


def _strips(curves: Mapping[str, Sequence[Sequence[Point]]]) -> Any:
    from rich.table import Table

    from dance.race.outcome import strip

    newest = {name: own[-1] for name, own in curves.items() if own and own[-1]}
    everything = [point for points in newest.values() for point in points]
    table = Table(box=None, padding=(0, 2, 0, 0))
    if not everything:
        return table
    seconds = min(each.seconds for each in everything), max(each.seconds for each in everything) * 1.01
    accuracy = min(each.accuracy for each in everything), max(each.accuracy for each in everything) + 1e-3
    table.add_column("")
    table.add_column(f"accuracy from {seconds[0]:.2g} to {seconds[1]:.0f} s")
    table.add_column("now", justify="right")
    for name, points in newest.items():
        drawn = strip(points, seconds, accuracy, _WIDTH)
        table.add_row(in_terminal(name), drawn, f"{points[-1].accuracy:.1%}")
    return table
