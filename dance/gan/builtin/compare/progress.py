"""Shows the progress of a comparison's runs and the time left, which it reads from their metrics.jsonl.

A run's share is the part of its budget that it has spent, from 0 to 1. A resumed run begins above 0.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dance.base.launch import EXIT_DIVERGED, EXIT_INTERRUPTED
from dance.base.write_text import escape_invisible, to_rich_text
from dance.gan.builtin.compare.folder import share_done
from dance.gan.builtin.compare.plan import PlannedRun
from dance.gan.builtin.output.report import read_metrics

if TYPE_CHECKING:
    from rich.progress import TaskID

_MAX_START_SHARE = 0.9  # the remainder of a nearly finished run gives a poor estimate
_MIN_PROGRESS = 0.02  # an active run must have gained this share before its time is extrapolated
_OUTCOMES = {
    0: "done",
    EXIT_DIVERGED: "diverged: NaN or infinity",
    EXIT_INTERRUPTED: "stopped; resumes next time",
}


@dataclass(frozen=True)
class _Start:
    """When a run began or resumed, and its share at that time."""

    time_s: float
    share: float


class Estimate:
    """Estimates the time left, assuming that all runs of a method take equally long."""

    def __init__(self, runs: Sequence[PlannedRun], jobs: int) -> None:
        self._unfinished_runs = {run.folder: run for run in runs}
        self._jobs = jobs
        self._starts: dict[Path, _Start] = {}  # of the active runs
        self._durations: dict[str, list[float]] = {}  # seconds of whole runs, by method

    def begin(self, run: PlannedRun) -> None:
        """Records that a run starts now."""
        self._starts[run.folder] = _Start(time.monotonic(), _read_share(run))

    def end(self, run: PlannedRun) -> None:
        """Records that a run has ended, and how long all of it would have taken."""
        start = self._starts.pop(run.folder)
        self._unfinished_runs.pop(run.folder, None)
        if start.share < _MAX_START_SHARE:
            duration = (time.monotonic() - start.time_s) / (1 - start.share)
            self._durations.setdefault(run.method.slug, []).append(duration)

    def left_s(self) -> float | None:
        """Returns the seconds left for all runs; None before anything is known."""
        shares = {folder: _read_share(run) for folder, run in self._unfinished_runs.items()}
        durations = self._estimate_durations(shares)
        if not durations:
            return None
        mean_duration = statistics.mean(durations.values())
        seconds_left = []
        for folder, run in self._unfinished_runs.items():
            duration = durations.get(run.method.slug, mean_duration)
            seconds_left.append(duration * (1 - shares[folder]))
        # The longest run is not made shorter by more jobs.
        return max(sum(seconds_left) / self._jobs, max(seconds_left, default=0.0))

    def _estimate_durations(self, shares: Mapping[Path, float]) -> dict[str, float]:
        """Returns the seconds of a whole run by method: from finished runs, or else from an active one."""
        durations = {method: statistics.mean(seconds) for method, seconds in self._durations.items()}
        for folder, start in self._starts.items():
            method = self._unfinished_runs[folder].method.slug
            progress = shares[folder] - start.share
            if method not in durations and progress > _MIN_PROGRESS:
                durations[method] = (time.monotonic() - start.time_s) / progress
        return durations

    def format_suffix(self) -> str:
        """Returns a text such as "; 7 min left", or "" before the time is known."""
        seconds = self.left_s()
        if seconds is None:
            return ""
        if seconds < 90:
            return f"; {seconds:.0f} s left"
        hours, minutes = divmod(round(seconds / 60), 60)
        if hours == 0:
            return f"; {minutes} min left"
        return f"; {hours} h {minutes} min left"


class RunBars:
    """A context manager that shows a bar per active run in a terminal, and prints how each run has ended."""

    def __init__(self, runs: Sequence[PlannedRun], jobs: int) -> None:
        # Not at the top, so that --help is fast.
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

        self._estimate = Estimate(runs, jobs)
        self._num_runs = len(runs)
        self._num_ended = 0
        console = Console(highlight=False, soft_wrap=True)
        self._is_terminal = console.is_terminal
        self._bars = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=24),
            MofNCompleteColumn(),
            TextColumn("{task.fields[text]}", markup=False),
            console=console,
        )
        self._total_task = self._bars.add_task("all runs", total=self._num_runs, text="")
        self._tasks: dict[Path, TaskID] = {}

    def __enter__(self) -> RunBars:
        if self._is_terminal:
            self._bars.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_terminal:
            self._bars.stop()

    def begin(self, run: PlannedRun) -> None:
        """Adds the bar of a run."""
        self._estimate.begin(run)
        self._tasks[run.folder] = self._bars.add_task(
            escape_invisible(run.name), total=run.config.rounds, text=""
        )

    def end(self, run: PlannedRun, exit_code: int) -> None:
        """Removes the bar of a run, and prints its outcome."""
        if exit_code in (0, EXIT_DIVERGED):
            self._estimate.end(run)
        self._num_ended += 1
        self._bars.remove_task(self._tasks.pop(run.folder))
        outcome = _OUTCOMES.get(exit_code, "failed")
        progress = f"{self._num_ended} of {self._num_runs}{self._estimate.format_suffix()}"
        self._bars.console.print(to_rich_text(f"{escape_invisible(run.name)}: {outcome}  ({progress})"))

    def update(self) -> None:
        """Moves each bar to its run's latest evaluation."""
        if not self._is_terminal:
            return
        for folder, task in self._tasks.items():
            metrics = _read_latest_metrics(folder)
            fid = metrics.get("fid")
            text = "" if fid is None else f"FID {fid:.3g}"
            self._bars.update(task, completed=metrics.get("round", 0), text=text)
        time_left = self._estimate.format_suffix().removeprefix("; ")
        self._bars.update(self._total_task, completed=self._num_ended, text=time_left)


def _read_share(run: PlannedRun) -> float:
    return share_done(_read_latest_metrics(run.folder), run.config)


def _read_latest_metrics(folder: Path) -> Mapping[str, Any]:
    lines = read_metrics(folder / "metrics.jsonl")
    return lines[-1] if lines else {}
