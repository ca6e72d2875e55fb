"""Simulates training over a slow link with each communication strategy, to see which one is as accurate as
DDP first. All workers run in this process with the same optimizer, and time is modelled. Training and packets
are real, but the strategies are copies of the methods: "dance" is not LocalSGD itself. Digits take a minute
or two, all tasks about half an hour.

    python -m benchmarks.race --mbps 100 --workers 8
    python -m benchmarks.race --task fashion-mnist --by-class --only DDP DiLoCo dance
    python -m benchmarks.race --add mine.py    a file with a class like those in strategies.py
"""

from __future__ import annotations

import json
import math
import runpy
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Literal

import tyro
from rich.console import Console
from rich.live import Live
from rich.table import Table

from benchmarks.race import TASKS, Network, Point, Strategy
from benchmarks.race.outcome import COLUMNS, Outcome, cells, last_line, outcomes, strip, svg_of
from benchmarks.race.running import train_all
from benchmarks.race.strategies import OWN_OPTIMIZER, STRATEGIES
from benchmarks.race.sweep import tuned
from dance.base.files import to_json_value, write_atomic
from dance.base.threads import use_torch_threads
from dance.base.write_text import escape_invisible, print_rows, to_rich_text
from dance.race import Task

_SPARKLINE_WIDTH = 40
_MAX_WORKERS = 64
_REFRESH_INTERVAL_S = 0.2  # between refreshes of the live table

TaskName = Literal["digits", "fashion-mnist", "text"]
# The strategies of the by-class race of --full; all would take too long.
_BY_CLASS_TITLES = ("alone", "DDP", "averaging", "SparseLoCo", "dance", "averaging, fitted", "dance, fitted")
# The task and the value of --by-class in each race of --full.
_FULL_RACES: tuple[tuple[TaskName, bool], ...] = (
    ("digits", False),
    ("fashion-mnist", False),
    ("fashion-mnist", True),
    ("text", False),
)


@dataclass(frozen=True, kw_only=True)
class RaceConfig:
    """The flags of the race."""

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


def plan_races(config: RaceConfig) -> list[RaceConfig]:
    """Returns the races to run, each with its own file: one, or those of --full."""
    if not config.full:
        return [config]
    if config.task != "digits" or config.by_class:
        raise ValueError("race: --full runs all tasks; leave --task and --by-class out")
    races = []
    for task, by_class in _FULL_RACES:
        out = config.out
        if task != "digits":
            label = f"{task}-by-class" if by_class else task
            out = out.with_name(f"{out.stem}-{label}{out.suffix}")
        titles = config.only
        if by_class and not config.only and not config.add:
            titles = _BY_CLASS_TITLES
        races.append(replace(config, full=False, task=task, by_class=by_class, only=titles, out=out))
    return races


def run_race(config: RaceConfig) -> list[Outcome]:
    """Runs the race with a live table, writes its SVG and JSON files, and returns the results."""

    _check_flags(config)
    strategies = _choose_strategies(config)
    task = TASKS[config.task]()
    curves = _train_strategies(config, strategies, task)
    results = outcomes(curves)

    data = f"{task.name}, by class" if config.by_class else task.name
    setting = f"{config.workers} workers, {config.optimizer}, {config.mbps:g} Mbit/s"
    title = f"Simulated test error in %: {data}, {setting}"
    write_atomic(config.out, svg_of(curves, title).encode())
    report = to_json_value(
        {"simulated": True, "config": asdict(config), "results": list(map(asdict, results))}
    )
    write_atomic(config.out.with_suffix(".json"), (json.dumps(report, indent=1) + "\n").encode())
    return results


def _train_strategies(
    config: RaceConfig, strategies: Sequence[type[Strategy]], task: Task
) -> dict[str, list[list[Point]]]:
    """Trains every strategy once per seed, as many at a time as fit into the process; returns the curves."""

    network = Network(
        workers=config.workers, mbps=config.mbps, latency_ms=config.latency_ms, step_ms=config.step_ms
    )
    steps = config.steps or task.steps
    group_size = max(1, _MAX_WORKERS // config.workers)
    groups = [strategies[start : start + group_size] for start in range(0, len(strategies), group_size)]
    curves: dict[str, list[list[Point]]] = {strategy.title(): [] for strategy in strategies}
    with (
        use_torch_threads(1),
        _show_live_curves(curves) as redraw,
    ):  # The operations are too small for more threads.
        for seed, group in product(range(config.seeds), groups):
            for strategy_class in group:
                curves[strategy_class.title()].append([])
            instances = [tuned(strategy_class, config.task, config.optimizer) for strategy_class in group]
            points = train_all(instances, task, network, steps, seed, by_class=config.by_class)
            for strategy, point in points:
                curves[strategy.title()][seed].append(point)
                redraw()
    return curves


def print_table(config: RaceConfig, results: Sequence[Outcome]) -> None:
    """Prints the table at the end, and the result in one sentence. The target is the accuracy of DDP."""

    has_target = any(result.name == "DDP" for result in results)
    rows = []
    for result in results:
        name, time_to_target, *other_cells = cells(result)
        rows.append([name, time_to_target if has_target else "-", *other_cells])
    print_rows(COLUMNS, rows)
    notes = [f"simulated, with --optimizer {config.optimizer}: copies of the methods, not LocalSGD itself"]
    if has_target:
        notes.append("as accurate as DDP: within one point of its final accuracy, at some time")
    notes += [f"{config.out} shows the curves", last_line(results)]
    print(escape_invisible("\n".join(notes), lines=True))


def _check_flags(config: RaceConfig) -> None:
    lower_bounds = {"workers": 1, "steps": 0, "seeds": 1, "latency_ms": 0.0, "step_ms": 0.0}
    for name, bound in lower_bounds.items():
        value = getattr(config, name)
        if not bound <= value < math.inf:
            raise ValueError(f"race: --{name.replace('_', '-')}: expected at least {bound:g}, got {value}")
    if not 0.0 < config.mbps < math.inf:
        raise ValueError(f"race: --mbps: expected a rate above 0, got {config.mbps}")
    if config.workers > _MAX_WORKERS:
        raise ValueError(
            f"race: --workers: at most {_MAX_WORKERS} fit into one process, got {config.workers}"
        )
    if config.out.suffix != ".svg" or not config.out.parent.is_dir():
        raise ValueError(f"race: --out: expected a file name.svg in an existing folder, got {config.out}")


def _choose_strategies(config: RaceConfig) -> list[type[Strategy]]:
    """Returns the strategies that take part. Raises ValueError for a bad --only or --add."""

    strategies = list(STRATEGIES)
    for path in config.add:
        strategies += _load_user_strategies(path)
    strategy_by_title = {strategy.title(): strategy for strategy in strategies}
    if not config.only:
        return [strategy for strategy in strategy_by_title.values() if _runs_by_default(strategy, config)]
    for title in config.only:
        if title not in strategy_by_title:
            raise ValueError(f"race: --only {title!r}: choose from {', '.join(map(repr, strategy_by_title))}")
    return [strategy for title, strategy in strategy_by_title.items() if title in config.only]


def _runs_by_default(strategy: type[Strategy], config: RaceConfig) -> bool:
    """Returns whether a strategy takes part without being named by --only."""

    if strategy.slow and config.task == "digits":  # The default race must be quick.
        return False
    if strategy.skewed and not config.by_class:  # It is meant for non-IID data.
        return False
    return strategy not in OWN_OPTIMIZER  # These ignore --optimizer.


def _load_user_strategies(path: Path) -> list[type[Strategy]]:
    """Runs a Python file of --add, and returns the strategies in it."""
    if not path.is_file():
        raise ValueError(f"race: --add {path}: no such file")
    namespace = runpy.run_path(str(path))
    strategies = [value for value in namespace.values() if _is_user_strategy(value)]
    if not strategies:
        raise ValueError(f"race: --add {path}: no class of benchmarks.race.Strategy in it")
    return strategies


def _is_user_strategy(value: object) -> bool:
    """Returns whether this is a subclass of Strategy that is not built in."""

    is_subclass = isinstance(value, type) and issubclass(value, Strategy) and value is not Strategy
    return is_subclass and value not in STRATEGIES


@contextmanager
def _show_live_curves(curves: Mapping[str, Sequence[Sequence[Point]]]) -> Iterator[Callable[[], None]]:
    """Shows the curves while they grow, if output is a terminal; yields a function that redraws them."""

    console = Console(highlight=False)
    if not console.is_terminal:
        yield lambda: None
        return
    with Live(console=console, refresh_per_second=1 / _REFRESH_INTERVAL_S, transient=True) as live:
        yield lambda: live.update(_draw_curves(curves))


def _draw_curves(curves: Mapping[str, Sequence[Sequence[Point]]]) -> Table:
    """Returns a table with the newest curve of each strategy as a sparkline, all on the same axes."""

    newest_curves = {}
    all_points: list[Point] = []
    for title, curves_by_seed in curves.items():
        if curves_by_seed and curves_by_seed[-1]:
            newest_curves[title] = curves_by_seed[-1]
            all_points.extend(curves_by_seed[-1])
    table = Table(box=None, padding=(0, 2, 0, 0))
    if not all_points:
        return table
    # The margins keep both axes from being empty.
    start_s = min(point.seconds for point in all_points)
    end_s = max(point.seconds for point in all_points) * 1.01
    min_accuracy = min(point.accuracy for point in all_points)
    max_accuracy = max(point.accuracy for point in all_points) + 1e-3
    table.add_column("")
    table.add_column(f"accuracy from {start_s:.2g} to {end_s:.0f} s")
    table.add_column("now", justify="right")
    for title, points in newest_curves.items():
        sparkline = strip(points, (start_s, end_s), (min_accuracy, max_accuracy), _SPARKLINE_WIDTH)
        table.add_row(to_rich_text(title), sparkline, f"{points[-1].accuracy:.1%}")
    return table


def main(arguments: Sequence[str] | None = None) -> None:
    config = tyro.cli(RaceConfig, description=__doc__, args=arguments)
    for race_config in plan_races(config):
        print_table(race_config, run_race(race_config))


if __name__ == "__main__":
    try:
        main()
    except ValueError as error:
        sys.exit(str(error))
