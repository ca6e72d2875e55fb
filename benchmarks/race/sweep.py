"""Tunes all strategies with one procedure, and keeps their settings in settings.json.

    python -m benchmarks.race.sweep [TASK...] [muon|adamw]    some minutes for each task and optimizer

Starting from its current settings, each strategy doubles, then halves the learning rate of its inner
optimizer as long as that helps. For digits it then tests the `tries` of its other settings, one after
another. No race uses the sweep's seed; the lowest final loss wins. A strategy without settings for Muon uses
those for AdamW, whose updates have the same size.
"""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from operator import itemgetter
from pathlib import Path
from typing import Any, get_args

import torch

from benchmarks.race.running import Network, train
from benchmarks.race.strategies import OWN_OPTIMIZER, STRATEGIES
from benchmarks.race.strategy import Inner, Strategy
from benchmarks.race.tasks import TASKS
from dance.race import Task

_FILE = Path(__file__).with_name("settings.json")
_SEED = 1000

Settings = dict[str, Any]


def tuned(kind: type[Strategy], task: str, inner: Inner = "muon") -> Strategy:
    """Returns a strategy with the optimizer ``inner`` and the settings that the sweep found for it.

    A custom subclass gets the settings of its built-in base, except those that it sets itself.
    """
    inner = kind.inner if kind in OWN_OPTIMIZER else inner
    known = json.loads(_FILE.read_text())
    found = known["adamw"].get(task, {}) | known[inner].get(task, {})
    titles = (OWN_OPTIMIZER.get(base, base).title() for base in kind.__mro__ if base in STRATEGIES)
    settings = {"inner": inner} | next((found[title] for title in titles if title in found), {})
    own = {name for each in kind.__mro__ if each not in (*STRATEGIES, Strategy) for name in vars(each)}
    return with_settings(kind, {name: value for name, value in settings.items() if name not in own})


def with_settings(kind: type[Strategy], settings: Settings) -> Strategy:
    strategy = kind()
    vars(strategy).update(settings)
    return strategy


def best(
    loss: Callable[[Settings], float], first: Settings, tries: Mapping[str, Sequence[float]]
) -> Settings:
    """Returns the settings with the least loss: ``first`` with another rate, and with some of ``tries``."""
    tried: list[tuple[float, Settings]] = []

    def is_best(settings: Settings) -> bool:
        tried.append((loss(settings), settings))
        return min(tried, key=itemgetter(0))[1] is settings

    is_best(first)
    for factor in (2.0, 0.5):
        rate = first["rate"] * factor
        while is_best({**first, "rate": rate}):
            rate *= factor
    for name, values in tries.items():
        settings = min(tried, key=itemgetter(0))[1]
        for value in values:
            is_best({**settings, name: value})
    return min(tried, key=itemgetter(0))[1]


def sweep(task: Task, kind: type[Strategy], inner: Inner) -> None:
    """Writes the best settings of a strategy into the file."""

    def loss(settings: Settings) -> float:
        strategy = with_settings(kind, settings | {"inner": inner})
        end = train(strategy, task, Network(), steps=task.steps, seed=_SEED)[-1].loss
        print(f"{task.name}, {inner}: {kind.title()}, {settings}: {end:.4f}", file=sys.stderr, flush=True)
        return math.inf if math.isnan(end) else end

    tries = kind.tries if task.name == "digits" else {}
    first = {"rate": kind.rate} | vars(tuned(kind, task.name, inner))
    del first["inner"]
    known = json.loads(_FILE.read_text())
    known[inner].setdefault(task.name, {})[kind.title()] = best(loss, first, tries)
    text = json.dumps(known, indent=1)
    _FILE.write_text(re.sub(r"\n {4}|\n {3}(?=})", " ", text) + "\n")  # a line for each strategy


def main() -> None:
    torch.set_num_threads(1)
    inners = [each for each in get_args(Inner) if each in sys.argv] or get_args(Inner)
    for name in [each for each in sys.argv[1:] if each not in inners] or TASKS:
        task = TASKS[name]()
        for inner, kind in product(inners, STRATEGIES):
            if kind not in OWN_OPTIMIZER:
                sweep(task, kind, inner)


if __name__ == "__main__":
    main()
