"""Executes the runs of a comparison, one by one in this process or several at once in subprocesses."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from dance.base.files import explain_write_errors, make_folder
from dance.base.launch import EXIT_DIVERGED, EXIT_INTERRUPTED, collect_stop_signals, make_child_command
from dance.base.progress import Progress
from dance.base.transcript import say
from dance.base.write_text import escape_invisible
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.compare.folder import DIVERGED_FILE, State, mark_diverged, share_done, state_of
from dance.gan.builtin.compare.plan import PlannedRun
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import PRIVATE
from dance.gan.builtin.config.named_settings import setting_types
from dance.gan.builtin.output.report import read_metrics

_LOG_FILE = f"{PRIVATE}/log.txt"  # it names real files
_POLL_S = 0.2
_OUTCOMES = {
    0: "done",
    EXIT_DIVERGED: "diverged: NaN or infinity",
    EXIT_INTERRUPTED: "stopped; resumes next time",
}


@dataclass(frozen=True, kw_only=True)
class Ended:
    """The result of `execute`: whether it was interrupted, and the error message of each failed run."""

    interrupted: bool = False
    failures: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class _Job:
    """A run, and the subprocess that trains it."""

    run: PlannedRun
    process: subprocess.Popen[bytes]


def execute(
    runs: Sequence[PlannedRun],
    *,
    jobs: int = 1,
    after: Callable[[PlannedRun, bool], None] = lambda _, is_new: None,
) -> Ended:
    """Trains all unfinished runs; each resumes from its last checkpoint.

    A run that diverges to NaN has ended. One that fails for another reason does not stop the others, and is
    tried again the next time. Ctrl-C and SIGTERM make the active runs save a checkpoint.

    Args:
        runs: The runs, in the order in which they start.
        jobs: How many run at once.
        after: Called with every run that has ended, and with False if it had ended before this call.

    Raises:
        ValueError: `jobs` is below 1.
    """
    if jobs < 1:
        raise ValueError(f"compare: --jobs: expected at least 1, got {jobs}")
    pending_runs = []
    for run in runs:
        if state_of(run.folder, run.config) in ("done", "diverged"):
            after(run, False)
        else:
            pending_runs.append(run)
    if len(pending_runs) < len(runs):
        print(f"{len(runs) - len(pending_runs)} of {len(runs)} runs are done already", flush=True)
    if pending_runs and jobs > 1:
        return _run_in_parallel(pending_runs, jobs, after)
    return _run_sequentially(pending_runs, after)


def train_to_end(config: RunConfig) -> State:
    """Starts or resumes the run of `config`. Returns "done", "diverged", or "begun" after Ctrl-C."""
    from dance.gan.builtin.run import train  # it needs torch, which --help does not

    folder = config.folder
    try:
        # A resumed run may first stop at the limit that it was started with, and is then resumed again.
        while True:
            state = state_of(folder, config)
            if state in ("done", "diverged"):
                return state
            if state == "begun":
                result = train(dataclasses.replace(config, resume=str(folder)))
            else:
                (folder / DIVERGED_FILE).unlink(missing_ok=True)  # of a run with other settings
                # The plan has applied all defaults, so every setting counts as named by the user.
                result = train(config, named=setting_types())
            if result.interrupted:
                return "begun"
    except NonFiniteError as error:
        mark_diverged(folder, str(error))
        return "diverged"


def _run_sequentially(runs: Sequence[PlannedRun], after: Callable[[PlannedRun, bool], None]) -> Ended:
    """Trains the runs one by one in this process."""
    progress = Progress("all runs", len(runs))
    failures: dict[str, str] = {}
    for number, run in enumerate(runs, start=1):
        progress.done = number - 1
        print(
            f"\nrun {number} of {len(runs)}: {escape_invisible(run.name)}; {progress.describe()}", flush=True
        )
        try:
            state = train_to_end(run.config)
        except KeyboardInterrupt:
            state = "begun"
        except (DanceError, ValueError) as error:
            # Invalid settings end the comparison, unless they are those of a baseline that it has added.
            if not (isinstance(error, DanceError) or run.method.rival):
                raise
            failures[run.name] = str(error)
            print(f"failed: {escape_invisible(error, lines=True)}", flush=True)
            continue
        if state == "begun":
            return Ended(interrupted=True, failures=failures)
        if state == "diverged":
            print("diverged: training ended in NaN or infinity", flush=True)
        after(run, True)
    return Ended(failures=failures)


def _run_in_parallel(
    runs: Sequence[PlannedRun], max_jobs: int, after: Callable[[PlannedRun, bool], None]
) -> Ended:
    """Trains the runs in up to `max_jobs` subprocesses. After a signal it only waits for the active ones."""
    pending_runs = list(runs)
    jobs: list[_Job] = []
    failures: dict[str, str] = {}

    def signal_jobs(signal_number: int) -> None:
        for job in jobs:
            job.process.send_signal(signal_number)

    progress = Progress("all runs", len(runs), done=sum(map(_read_share, runs)))
    pending_share = progress.done
    num_ended = 0
    # `signals` is a list that grows by each signal that this process receives.
    with collect_stop_signals() as signals, contextlib.ExitStack() as stack, progress:
        stack.callback(signal_jobs, signal.SIGINT)  # no process is left behind, whatever ends the loop
        num_forwarded = 0
        while jobs or (pending_runs and not signals):
            while pending_runs and len(jobs) < max_jobs and not signals:
                run = pending_runs.pop(0)
                pending_share -= _read_share(run)
                jobs.append(_Job(run, _start_process(run)))
            time.sleep(_POLL_S)

            # Jobs have sessions of their own, which a terminal does not signal.
            if len(signals) > num_forwarded:
                num_forwarded = len(signals)
                signal_jobs(signals[-1])

            for job in list(jobs):
                exit_code = job.process.poll()
                if exit_code is None:
                    continue
                jobs.remove(job)
                num_ended += 1
                say(f"{job.run.name}: {_OUTCOMES.get(exit_code, 'failed')}  ({num_ended} of {len(runs)})")
                if exit_code in (0, EXIT_DIVERGED):
                    after(job.run, True)
                elif exit_code != EXIT_INTERRUPTED and not signals:
                    failures[job.run.name] = _last_log_line(job.run)
            progress.update(num_ended + sum(_read_share(job.run) for job in jobs) + pending_share)
    return Ended(interrupted=bool(signals), failures=failures)


def _read_share(run: PlannedRun) -> float:
    """Returns the part of its budget that a run had spent at its last evaluation."""
    lines = read_metrics(run.folder / "metrics.jsonl")
    return share_done(lines[-1], run.config) if lines else 0.0


def _start_process(run: PlannedRun) -> subprocess.Popen[bytes]:
    """Starts `python -m dance.gan.builtin.compare` for the run, with its output appended to the run's log."""
    make_folder(run.folder)
    (run.folder / PRIVATE).mkdir(0o700, exist_ok=True)
    # A process of its own, not a thread: torch's threads and Ctrl-C belong to a process.
    thread_env = {"OMP_NUM_THREADS": str(run.config.threads)}
    with (
        explain_write_errors(run.folder / _LOG_FILE),
        open(run.folder / _LOG_FILE, "ab") as log,
        tempfile.TemporaryFile() as config_file,
    ):
        config_file.write(json.dumps(run.config.to_json()).encode())
        config_file.flush()
        return subprocess.Popen(
            make_child_command("dance.gan.builtin.compare", [f"/dev/fd/{config_file.fileno()}"]),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env={**os.environ, **thread_env},
            pass_fds=[config_file.fileno()],
            start_new_session=True,  # a terminal's Ctrl-C comes once, through this process
        )


def _last_log_line(run: PlannedRun) -> str:
    """Returns the error message of a failed run: the last line of its log, and where the log is."""
    with contextlib.suppress(OSError):
        lines = (run.folder / _LOG_FILE).read_text(errors="replace").strip().splitlines()
        if lines:
            return f"{lines[-1]} (all of it in {run.folder / _LOG_FILE})"
    return f"no message; see {run.folder / _LOG_FILE}"
