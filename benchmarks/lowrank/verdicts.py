"""Compares the report of `dance.attach` with the speeds of both stored races; it measures nothing.

    python -m benchmarks.lowrank.verdicts

For the race with a doubled batch, the report is reconstructed from the counts of steps and their settings.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from statistics import fmean

from benchmarks.findings import RESULTS, Findings, load
from benchmarks.lowrank import fixed_batch_table, race_table
from benchmarks.lowrank.methods import ALONE, ATTACH
from benchmarks.markdown import table
from dance.lowrank.settings import Setting
from dance.lowrank.worth import estimate_worth
from dance.pace.report import MIN_PAYING_PROGRESS

_COLUMNS = ("race", "link", "speedup", "progress", "one machine is probably faster", "measured speed")
_FLOOR_BITS = {"scratch": 1.0, "fine-tuning": 0.25}


def _format_row(race: str, link: float, speedup: float, progress: float, speed: str) -> list[str]:
    verdict = "yes" if progress < MIN_PAYING_PROGRESS else "no"
    return [race, f"{link:g}", f"{speedup:.2f}", f"{progress:.2f}", verdict, speed]


def _parse_setting(text: str) -> Setting:
    bits, _, late = text.partition(" ")
    return Setting(float(bits), wait=0.125 if late else 1.0)


def _compare_doubled_batch(results: Findings) -> Iterator[list[str]]:
    for task, link in sorted({(run["task"], run["link"]) for run in results.of(method=ATTACH)}):
        runs = race_table.choose_best_runs(results.of(task=task, link=link, method=ATTACH))
        lone_runs = race_table.choose_best_runs(results.of(task=task, method=ALONE))
        lone_steps = fmean(run["steps"] for run in lone_runs if run["seconds"] == runs[0]["seconds"])
        speedup = 2 * fmean(run["steps"] for run in runs) / lone_steps
        settings = sum((Counter(run["settings"]) for run in runs), Counter())
        worth = fmean(estimate_worth(_parse_setting(text), _FLOOR_BITS[task]) for text in settings.elements())
        speed = race_table.find_speed(runs, lone_runs)
        yield _format_row(f"doubled batch, {task}", link, speedup, speedup * worth, speed)


def _compare_fixed_batch(results: Findings) -> Iterator[list[str]]:
    for runs in fixed_batch_table.group_seeds(results.of(method=ATTACH)):
        speedup = fmean(run["report"]["speedup"] for run in runs)
        progress = fmean(run["report"]["progress"] for run in runs)
        speed = fixed_batch_table.find_speed(results, runs)
        yield _format_row("fixed batch", runs[0]["link"], speedup, progress, str(speed))


def main() -> None:
    rows: list[list[str]] = []
    for name, compare in (("wall_time", _compare_doubled_batch), ("fixed_batch", _compare_fixed_batch)):
        results = load(RESULTS / f"lowrank_{name}.json")
        if results is not None:
            rows += compare(results)
    print(table(_COLUMNS, rows, left=1))


if __name__ == "__main__":
    main()
