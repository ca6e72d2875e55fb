"""Executes the runs of a comparison, one by one here or several in subprocesses, and shows their progress."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dance.base.files import make_folder, writing
from dance.base.launch import DIVERGED, INTERRUPTED, command, noted_signals
from dance.base.write_text import in_terminal, visible
from dance.errors import DanceError, NonFiniteError
from dance.gan.compare.folder import DIVERGED_FILE, State, mark_diverged, share_done, state_of
from dance.gan.compare.plan import PlannedRun
from dance.gan.config import RunConfig
from dance.gan.config.named_settings import kinds_by_name
from dance.gan.output.report import read_metrics

_LOG = "log.txt"
_POLL_S = 0.2


@dataclass(frozen=True, kw_only=True)
class Ended:
    """The result of `execute`: whether it was interrupted, and the error message of each failed run."""

    interrupted: bool = False
    failures: dict[str, str] = field(default_factory=dict)


def execute(
    runs: Sequence[PlannedRun],
    *,
    jobs: int = 1,
    after: Callable[[PlannedRun, bool], None] = lambda _, fresh: None,
) -> Ended:
    """Trains all unfinished runs; each resumes from its last checkpoint.

    after: called for every run that has ended, with True unless it was done before. A run that ends in NaN
    has ended; one that fails for another reason does not stop the others, and is tried again the next time.
    Ctrl-C and SIGTERM make the active runs save a checkpoint. Raises ValueError for jobs below 1.
    """
    if jobs < 1:
        raise ValueError(f"compare: --jobs: expected at least 1, got {jobs}")
    waiting = []
    for one in runs:
        if state_of(one.folder, one.config) in ("done", "diverged"):
            after(one, False)
        else:
            waiting.append(one)
    if len(waiting) < len(runs):
        print(f"{len(runs) - len(waiting)} of {len(runs)} runs are done already", flush=True)
    return _several(waiting, jobs, after) if waiting and jobs > 1 else _one_by_one(waiting, after)


def do(config: RunConfig) -> State:
    """Brings the run of `config` to its end, or to Ctrl-C; returns done, diverged, or begun after Ctrl-C."""
    from dance.gan.runner.engine import train

    folder = config.folder
    try:
        # A resumed run may first stop at the limit that it was started with, and is then resumed again.
        while (state := state_of(folder, config)) not in ("done", "diverged"):
            if state == "begun":
                result = train(dataclasses.replace(config, resume=str(folder)))
            else:
                (folder / DIVERGED_FILE).unlink(missing_ok=True)  # of a run with other settings
                result = train(config, named=kinds_by_name())  # the plan has applied all defaults
            if result.interrupted:
                return "begun"
    except NonFiniteError as error:
        mark_diverged(folder, str(error))
        return "diverged"
    return state


def _one_by_one(runs: Sequence[PlannedRun], after: Callable[[PlannedRun, bool], None]) -> Ended:
    estimate = Estimate(runs, 1)
    failures: dict[str, str] = {}
    for number, one in enumerate(runs, start=1):
        print(f"\nrun {number} of {len(runs)}: {visible(one.name)}{estimate.left()}", flush=True)
        estimate.begin(one)
        try:
            state = do(one.config)
        except KeyboardInterrupt:
            state = "begun"
        except (DanceError, ValueError) as error:
            if not (isinstance(error, DanceError) or one.method.rival):
                raise
            failures[one.name] = str(error)
            print(f"failed: {visible(error, lines=True)}", flush=True)
            continue
        if state == "begun":
            return Ended(interrupted=True, failures=failures)
        if state == "diverged":
            print("diverged: training ended in NaN or infinity", flush=True)
        estimate.end(one)
        after(one, True)
    return Ended(failures=failures)


def _several(runs: Sequence[PlannedRun], jobs: int, after: Callable[[PlannedRun, bool], None]) -> Ended:
    waiting, failures = list(runs), {}
    under_way: list[tuple[PlannedRun, subprocess.Popen[bytes]]] = []

    def send(number: int) -> None:
        for _, process in under_way:
            process.send_signal(number)

    with noted_signals() as signals, contextlib.ExitStack() as stack, RunBars(runs, jobs) as bars:
        stack.callback(send, signal.SIGINT)  # no process is left behind, whatever ends this
        passed_on = 0
        while under_way or (waiting and not signals):
            while waiting and len(under_way) < jobs and not signals:
                one = waiting.pop(0)
                under_way.append((one, _start(one)))
                bars.begun(one)
            time.sleep(_POLL_S)
            if len(signals) > passed_on:  # runs have sessions of their own, which a terminal does not signal
                passed_on = len(signals)
                send(signals[-1])
            for one, process in list(under_way):
                if (code := process.poll()) is None:
                    continue
                under_way.remove((one, process))
                bars.ended(one, code)
                if code in (0, DIVERGED):
                    after(one, True)
                elif code != INTERRUPTED and not signals:
                    failures[one.name] = _last_log_line(one)
            bars.update()
    return Ended(interrupted=bool(signals), failures=failures)


def _start(one: PlannedRun) -> subprocess.Popen[bytes]:
    make_folder(one.folder)
    # A process of its own, not a thread: torch's threads and Ctrl-C belong to a process.
    threads = {"OMP_NUM_THREADS": str(one.config.threads)}
    with (
        writing(one.folder / _LOG),
        open(one.folder / _LOG, "ab") as log,
        tempfile.TemporaryFile() as request,
    ):
        request.write(json.dumps(one.config.to_json()).encode())
        request.flush()
        return subprocess.Popen(
            command("dance.gan.compare", [f"/dev/fd/{request.fileno()}"]),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env={**os.environ, **threads},
            pass_fds=[request.fileno()],
            start_new_session=True,  # a terminal's Ctrl-C comes once, through this process
        )


def _last_log_line(one: PlannedRun) -> str:
    with contextlib.suppress(OSError):
        lines = (one.folder / _LOG).read_text(errors="replace").strip().splitlines()
        if lines:
            return f"{lines[-1]} (all of it in {one.folder / _LOG})"
    return f"no message; see {one.folder / _LOG}"


class Estimate:
    """Follows runs by their folders; `left_s` assumes that a method's runs take equal times."""

    def __init__(self, runs: Sequence[PlannedRun], jobs: int) -> None:
        self._left = {one.folder: one for one in runs}
        self._jobs = jobs
        self._began: dict[Path, tuple[float, float]] = {}  # the time, and the share done before
        self._took: dict[str, list[float]] = {}  # seconds of a whole run, by method

    def begin(self, one: PlannedRun) -> None:
        self._began[one.folder] = time.monotonic(), self._share(one)

    def end(self, one: PlannedRun) -> None:
        began, before = self._began.pop(one.folder)
        self._left.pop(one.folder, None)
        if before < 0.9:  # the remainder of a nearly finished run is a poor estimate
            seconds = (time.monotonic() - began) / (1 - before)
            self._took.setdefault(one.method.slug, []).append(seconds)

    def left_s(self) -> float | None:
        """Returns the seconds left for all runs; None before anything is known."""
        known = {method: statistics.mean(took) for method, took in self._took.items()}
        shares = {folder: self._share(one) for folder, one in self._left.items()}
        for folder, (began, before) in self._began.items():
            method, gained = self._left[folder].method.slug, shares[folder] - before
            if method not in known and gained > 0.02:
                known[method] = (time.monotonic() - began) / gained
        if not known:
            return None
        typical = statistics.mean(known.values())
        seconds = [known.get(one.method.slug, typical) * (1 - shares[k]) for k, one in self._left.items()]
        # The longest run is not made shorter by more jobs.
        return max(sum(seconds) / self._jobs, max(seconds, default=0.0))

    def left(self) -> str:
        """Returns "; 7 min left", or nothing before it is known."""
        seconds = self.left_s()
        if seconds is None:
            return ""
        minutes = round(seconds / 60)
        if seconds < 90:
            return f"; {seconds:.0f} s left"
        return f"; {minutes} min left" if minutes < 60 else f"; {minutes // 60} h {minutes % 60} min left"

    def _share(self, one: PlannedRun) -> float:
        return share_done(_last_line(one.folder), one.config)


class RunBars:
    """Shows the runs of several processes, while it is entered."""

    def __init__(self, runs: Sequence[PlannedRun], jobs: int) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

        self._estimate, self._total, self._done = Estimate(runs, jobs), len(runs), 0
        console = Console(highlight=False, soft_wrap=True)
        self._live = console.is_terminal
        text = TextColumn("{task.fields[text]}", markup=False)
        name = TextColumn("{task.description}", markup=False)
        self._bars = Progress(name, BarColumn(bar_width=24), MofNCompleteColumn(), text, console=console)
        self._all = self._bars.add_task("all runs", total=self._total, text="")
        self._tasks: dict[Path, Any] = {}

    def __enter__(self) -> RunBars:
        if self._live:
            self._bars.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live:
            self._bars.stop()

    def begun(self, one: PlannedRun) -> None:
        self._estimate.begin(one)
        self._tasks[one.folder] = self._bars.add_task(visible(one.name), total=one.config.rounds, text="")

    def ended(self, one: PlannedRun, code: int) -> None:
        """Says how a run has ended, by the exit code of its process."""
        if code in (0, DIVERGED):
            self._estimate.end(one)
        self._done += 1
        self._bars.remove_task(self._tasks.pop(one.folder))
        words = {0: "done", DIVERGED: "diverged: NaN or infinity", INTERRUPTED: "stopped; resumes next time"}
        state, left = words.get(code, "failed"), self._estimate.left()
        text = f"{visible(one.name)}: {state}  ({self._done} of {self._total}{left})"
        self._bars.console.print(in_terminal(text))

    def update(self) -> None:
        if not self._live:
            return
        for folder, task in self._tasks.items():
            last = _last_line(folder)
            text = f"FID {last['fid']:.3g}" if last.get("fid") is not None else ""
            self._bars.update(task, completed=last.get("round", 0), text=text)
        self._bars.update(self._all, completed=self._done, text=self._estimate.left().removeprefix("; "))


def _last_line(folder: Path) -> Mapping[str, Any]:
    lines = read_metrics(folder / "metrics.jsonl")
    return lines[-1] if lines else {}
