"""Compares the report of `dance.attach` with the speeds of the stored races; it measures nothing.

    python -m benchmarks.lowrank.verdicts

The progress is recomputed from the steps' settings, and for the doubled batch the speedup from their counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import fmean

from benchmarks.findings import RESULTS, Findings, load
from benchmarks.lowrank import fixed_batch_table, race_table
from benchmarks.lowrank.methods import ALONE, ATTACH
from benchmarks.markdown import table
from dance.lowrank.settings import Setting
from dance.lowrank.worth import estimate_worth
from dance.pace.report import GRADIENT_SHARE, MIN_PAYING_PROGRESS

_COLUMNS = ("race", "link", "speedup", "progress", "one machine is probably faster", "measured speed")
_FLOOR_BITS = {"scratch": 1.0, "fine-tuning": 0.25}


def _format_row(race: str, link: float, speedup: float, progress: float, speed: str) -> list[str]:
    verdict = "yes" if progress < MIN_PAYING_PROGRESS else "no"
    return [race, f"{link:g}", f"{speedup:.2f}", f"{progress:.2f}", verdict, speed]


def _parse_setting(text: str) -> Setting:
    bits, _, late = text.partition(" ")
    return Setting(float(bits), wait=0.125 if late else 1.0)


def _estimate_progress(runs: Sequence[race_table.Record], speedup: float) -> float:
    settings = sum((Counter(run["settings"]) for run in runs), Counter())
    floor_bits = _FLOOR_BITS[runs[0]["task"]]
    worth = fmean(estimate_worth(_parse_setting(text), floor_bits) for text in settings.elements())
    return GRADIENT_SHARE * worth * speedup


def _compare_doubled_batch(results: Findings) -> Iterator[list[str]]:
    for task, link in sorted({(run["task"], run["link"]) for run in results.of(method=ATTACH)}):
        runs = race_table.choose_best_runs(results.of(task=task, link=link, method=ATTACH))
        lone_runs = race_table.choose_best_runs(results.of(task=task, method=ALONE))
        lone_steps = fmean(run["steps"] for run in lone_runs if run["seconds"] == runs[0]["seconds"])
        speedup = 2 * fmean(run["steps"] for run in runs) / lone_steps
        speed = race_table.find_speed(runs, lone_runs)
        yield _format_row(f"doubled batch, {task}", link, speedup, _estimate_progress(runs, speedup), speed)


def _compare_fixed_batch(results: Findings) -> Iterator[list[str]]:
    for runs in fixed_batch_table.group_seeds(results.of(method=ATTACH)):
        speedup = fmean(run["report"]["speedup"] for run in runs)
        progress = _estimate_progress(runs, speedup)
        speed = fixed_batch_table.find_speed(results, runs)
        seeds = " ".join(str(run["seed"]) for run in runs)
        yield _format_row(f"fixed batch, seeds {seeds}", runs[0]["link"], speedup, progress, str(speed))


def main() -> None:
    rows: list[list[str]] = []
    races = {
        "wall_time": _compare_doubled_batch,
        "fixed_batch": _compare_fixed_batch,
        "report": _compare_fixed_batch,
    }
    for name, compare in races.items():
        results = load(RESULTS / f"lowrank_{name}.json")
        if results is not None:
            rows += compare(results)
    print(table(_COLUMNS, rows, left=1))


if __name__ == "__main__":
    main()
