"""Starts the processes of `launch` as forks of one that has imported their libraries.

That process is a new interpreter, because the launcher may have threads or a GPU's context, which do not
survive a fork. It supervises the forks as the launcher would, and reports their exit codes in a file.

The fork server of multiprocessing would run the user's script again in each child, and would fail unless that
has a guard for ``__main__``.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import signal
import subprocess
import sys
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from dance.base import launch
from dance.base.launch import Process, make_child_command, run_child, supervise


class _Fork:
    """A child process, with the methods of `subprocess.Popen` that `supervise` uses."""

    def __init__(self, pid: int) -> None:
        self.returncode: int | None = None
        self._pid = pid

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self) -> int | None:
        return self._reap(0)

    def _reap(self, options: int) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self._pid, options)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self._pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run_forks(report: Path, restarts: int, module: str, arguments: Sequence[str]) -> None:
    """Calls ``module.preload(*arguments)``, which must start no threads, and then runs that module."""
    gc.disable()  # imports make many objects, and hardly any garbage
    import_module(module).preload(*arguments)
    del sys.modules[module]  # it runs again as __main__
    gc.freeze()  # a collection would write to each object, and so copy the shared pages
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as leaks
    gc.enable()

    count = int(os.environ["LOCAL_WORLD_SIZE"])
    parent_pid = os.getpid()
    forks: dict[int, Process] = {}
    for rank in range(count):
        # The thread of `exit_with_parent` holds no lock, and each fork starts its own.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            pid = os.fork()
        if pid == 0:
            os.setsid()
            os.environ.update(launch.make_rank_env(rank))
            run_child(str(parent_pid), module, *arguments)
            return
        forks[rank] = _Fork(pid)

    def start(rank: int) -> Process:
        """A rank that has crashed returns as a new interpreter, with the launcher's files."""
        if rank in forks:
            return forks.pop(rank)
        command = make_child_command(module, arguments)
        environment = os.environ | launch.make_rank_env(rank)
        return subprocess.Popen(command, env=environment, close_fds=False, start_new_session=True)

    exit_codes, _ = supervise(start, count, lambda: None, restarts)
    if report.parent.exists():  # unless the launcher has gone
        report.write_text(json.dumps(list(exit_codes.values())))


def fork(work: Callable[[], int]) -> Process:
    """Returns a child that ends with this process, or with the exit code that ``work`` returns.

    The child has only the calling thread, so no other one may hold a lock that it needs.
    """
    parent_pid = os.getpid()
    _flush_streams()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
    if pid:
        return _Fork(pid)
    code = 1
    try:
        os.setsid()
        launch.set_signal_handlers(dict.fromkeys(launch.STOP_SIGNALS, signal.SIG_DFL))
        launch.exit_with_parent(parent_pid)
        code = work()
    except Exception:
        traceback.print_exc()
    finally:
        _flush_streams()
        os._exit(code)  # The blocks that the caller has entered are its own to leave.


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):
            stream.flush()


def launch_here(work: Callable[[], int], **options: Any) -> bool:
    """Like `launch`, but each rank is a `fork` of this process, and so has its imports and all its files."""

    def run_rank(variables: Mapping[str, str]) -> int:
        os.environ.update(variables)
        return work()

    return launch.Ranks(**options).run(lambda variables: fork(partial(run_rank, variables)))


if __name__ == "__main__":
    run_forks(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4:])
