"""Launches a local process per node with torchrun's variables; signals are forwarded, and orphans exit.

torchrun is not used, because its workers outlive a killed agent, and die unsaved with the terminal.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from dance.base.rendezvous import serve_store
from dance.errors import DanceError, NonFiniteError

# Exit codes. As in `subprocess`, a negative one is the signal that has killed the process.
EXIT_INTERRUPTED = 130  # Ctrl-C has stopped it
EXIT_DIVERGED = 3  # training has ended in NaN
EXIT_PEERS_LOST = 4  # it has only lost its peers

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_ORPHAN_S = 6.0  # time for a process to save its state after its parent has died
_REPORT_S = 5.0  # time for the other processes to report, after the first has failed
_END_S = 10.0  # time between SIGTERM and SIGKILL
_PARENT_POLL_S = 0.25
_POLL_S = 0.05
MEMORY_ADVICE = "; use fewer --d-nodes, a smaller network or --simulate"
# torch's store does a reverse DNS lookup for each client, and serves no other meanwhile. Without a DNS server
# it would stall for 10 s; glibc reads its timeouts from this variable.
SHORT_DNS_TIMEOUT_ENV = {"RES_OPTIONS": os.environ.get("RES_OPTIONS", "timeout:1 attempts:2")}
_parent_pid: int | None = None
# Imports this package, not an unbuilt one in the current folder, such as the source tree.
_BOOTSTRAP = """import sys
sys.path.insert(0, sys.argv[1])
import dance
del sys.path[0]
from dance.base.launch import run_child
run_child(*sys.argv[2:])"""


class Process(Protocol):
    """What `supervise` uses of a `subprocess.Popen`."""

    @property
    def returncode(self) -> int | None: ...

    def poll(self) -> int | None: ...

    def wait(self) -> int | None: ...

    def send_signal(self, number: int, /) -> None: ...

    def terminate(self) -> None: ...

    def kill(self) -> None: ...


def make_child_command(module: str, arguments: Sequence[str]) -> list[str]:
    """Returns the command line of `python -m module arguments` for a process that ends when this one does."""
    import_root = str(Path(__file__).resolve().parents[2])
    return [sys.executable, "-c", _BOOTSTRAP, import_root, str(os.getpid()), module, *arguments]


@dataclass(frozen=True, kw_only=True)
class Ranks:
    """The options of a launch.

    Attributes:
        num_processes: The number of ranks, which get torchrun's variables (RANK, WORLD_SIZE and so on).
        threads: Those of each.
        files: Open ones, which they inherit.
        environment: Further variables.
        poll: Is called many times per second, and once after they have ended.
        restarts: How often one is started again that another signal than a stop has killed.
        memory_advice: Is added to the error if the kernel has run out of memory.
    """

    num_processes: int
    threads: int = 1
    files: Sequence[int] = ()
    environment: Mapping[str, str] | None = None
    poll: Callable[[], None] = lambda: None
    restarts: int = 0
    memory_advice: str = MEMORY_ADVICE

    def run(self, start: Callable[[dict[str, str]], Process], report: Path | None = None) -> bool:
        """Serves the store, and supervises the processes that ``start`` makes with a rank's variables.

        With a ``report`` a single process supervises all ranks, and writes their exit codes there.
        """
        with socket.create_server(("127.0.0.1", 0)) as server:  # IPv4: its loopback address needs no DNS
            store = serve_store(server)
        variables = make_torchrun_env(store.port, self.num_processes, self.num_processes, self.threads)
        variables.update(self.environment or {})
        count, restarts = (self.num_processes, self.restarts) if report is None else (1, 0)
        oom_kills_at_start = read_oom_kills()
        exit_codes, received_signals = supervise(
            lambda rank: start(variables | make_rank_env(rank)), count, self.poll, restarts
        )
        if report is not None and report.exists():
            exit_codes = dict(enumerate(json.loads(report.read_text())))
        return check_exit_codes(exit_codes, received_signals, oom_kills_at_start, self.memory_advice)


def make_rank_env(rank: int) -> dict[str, str]:
    return {"RANK": str(rank), "LOCAL_RANK": str(rank)}


def launch(module: str, arguments: Sequence[str], **options: Any) -> bool:
    """Runs `python -m module arguments` in local processes; returns whether Ctrl-C or a signal ended them.

    The ``options`` are those of `Ranks`. The processes share this terminal, and SIGINT, SIGTERM and SIGHUP
    are forwarded to them. Raises NonFiniteError if training diverged in one, and DanceError if one failed.
    """
    ranks = Ranks(**options)
    return ranks.run(partial(_start_child, make_child_command(module, arguments), ranks.files))


def launch_forks(module: str, arguments: Sequence[str], **options: Any) -> bool:
    """Like `launch`, for processes without a GPU, which share one start: see `dance.base.forking`."""
    ranks = Ranks(**options)
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "exit_codes.json")
        arguments = [str(report), str(ranks.restarts), module, *arguments]
        command = make_child_command("dance.base.forking", arguments)
        return ranks.run(partial(_start_child, command, ranks.files), report)


def _start_child(command: Sequence[str], files: Sequence[int], variables: Mapping[str, str]) -> Process:
    """It has a session of its own, so that Ctrl-C arrives only once, forwarded by this process."""
    return subprocess.Popen(command, env={**os.environ, **variables}, pass_fds=files, start_new_session=True)


def check_exit_codes(
    exit_codes: Mapping[int, int],
    received_signals: Sequence[int],
    oom_kills_at_start: list[str],
    memory_advice: str,
) -> bool:
    """Raises for the rank that has made the run fail, if any. Returns whether the run was interrupted."""
    # Processes that were stopped, or only lost a peer, did not cause the failure.
    blameless_codes = (0, EXIT_INTERRUPTED, -signal.SIGTERM, EXIT_PEERS_LOST)
    failures = {rank: code for rank, code in exit_codes.items() if code not in blameless_codes}
    if received_signals and all(-code in STOP_SIGNALS for code in failures.values()):
        return True
    if EXIT_DIVERGED in exit_codes.values():
        raise NonFiniteError("training has diverged; the message above says when, and what to do")
    if not failures:
        if EXIT_INTERRUPTED in exit_codes.values():
            return True
        failures = {rank: code for rank, code in exit_codes.items() if code != 0}
    if not failures:
        return False
    rank = min(failures)
    code = failures[rank]
    text = f"failed with exit code {code}; its message is above"
    if code < 0:
        text = describe_fatal_signal(-code, oom_kills_at_start, memory_advice)
    raise DanceError(f"node {rank} of {len(exit_codes)} {text}")


def read_oom_kills() -> list[str]:
    """Returns the line of /proc/vmstat that counts out-of-memory kills; no line on other systems."""
    with suppress(OSError):
        lines = Path("/proc/vmstat").read_text().splitlines()
        return [line for line in lines if line.startswith("oom_kill ")]
    return []


def describe_fatal_signal(number: int, oom_kills_at_start: list[str], memory_advice: str = "") -> str:
    """Describes the end of a process that a signal has killed.

    Args:
        number: The signal.
        oom_kills_at_start: The result of `read_oom_kills` from before the process started.
        memory_advice: Is appended if the kernel has run out of memory since then.
    """
    text = f"was ended by signal {number} ({signal.strsignal(number)})"
    if number != signal.SIGKILL:
        return f"{text}; PYTHONFAULTHANDLER=1 shows where"
    if read_oom_kills() == oom_kills_at_start:
        return text
    text += "; the kernel has run out of memory during this run, and `dmesg` says what it killed"
    return text + memory_advice


def make_torchrun_env(port: int, world: int, local_world: int, threads: int = 1) -> dict[str, str]:
    """Returns torchrun's variables, except the ranks, for processes whose store is at a local port."""
    return {
        **SHORT_DNS_TIMEOUT_ENV,
        # Processes of one machine share its cores; by default each would start a thread per core.
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(threads)),
        "WORLD_SIZE": str(world),
        "LOCAL_WORLD_SIZE": str(local_world),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "GLOO_SOCKET_IFNAME": loopback_interface(),  # no port is opened to the network
        "TORCHELASTIC_USE_AGENT_STORE": "True",  # the store is here: no port has to be guessed
        "TORCHELASTIC_RESTART_COUNT": "0",
        # If this process is killed, torch would print every node's C++ stack.
        "TORCH_CPP_LOG_LEVEL": os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR"),
    }


def check_launcher_variables() -> None:
    """Raises ValueError unless the environment tells this process its rank, and where to meet the others."""
    missing = [
        name for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT") if name not in os.environ
    ]
    if missing:
        raise ValueError(
            f"the environment lacks {', '.join(missing)}; start several processes with torchrun or srun, or "
            "set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT in each"
        )


def loopback_interface() -> str:
    """Returns the name of the loopback interface: "lo" on Linux, "lo0" on macOS."""
    return "lo0" if sys.platform == "darwin" else "lo"


def supervise(
    start: Callable[[int], Process], count: int, poll: Callable[[], None], restarts: int
) -> tuple[dict[int, int], list[int]]:
    """Starts `count` processes as `launch` describes; returns their exit codes and the signals received."""
    processes: list[Process] = []
    restarts_left = [restarts] * count

    def poll_and_restart() -> None:
        poll()
        for rank, process in enumerate(processes):
            code = process.poll()
            has_crashed = code is not None and code < 0 and -code not in STOP_SIGNALS
            if has_crashed and restarts_left[rank] and not received_signals:
                restarts_left[rank] -= 1
                processes[rank] = start(rank)

    with collect_stop_signals() as received_signals:
        try:
            processes.extend(start(rank) for rank in range(count))  # if one fails, those before it are ended
            _wait_and_forward_signals(processes, received_signals, poll_and_restart)
            exit_codes = {}
            for rank, process in enumerate(processes):
                code = process.poll()
                exit_codes[rank] = 0 if code is None else code  # one that still runs has not failed
            return exit_codes, received_signals
        finally:
            _terminate_all(processes)


@contextmanager
def collect_stop_signals() -> Iterator[list[int]]:
    """Yields a list that collects the `STOP_SIGNALS` received within the block; main thread only."""
    received_signals: list[int] = []
    with _handle_stop_signals(lambda number, _: received_signals.append(number)):
        yield received_signals


@contextmanager
def interrupt_on_stop_signals() -> Iterator[None]:
    """Turns SIGTERM and SIGHUP within the block into KeyboardInterrupt, as Ctrl-C is.

    The first process of a container would ignore signals without a handler.
    """

    def interrupt(_: int, __: object) -> None:
        raise KeyboardInterrupt

    with _handle_stop_signals(interrupt):
        yield


def set_signal_handlers(handlers: Mapping[int, Any]) -> dict[int, Any]:
    """Sets handlers of signals, except SIGHUP under nohup; returns the former ones.

    It does nothing outside the main thread, which alone receives signals.
    """
    if threading.current_thread() is not threading.main_thread():
        return {}
    previous_handlers = {}
    for number, handler in handlers.items():
        if number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:
            continue
        previous_handlers[number] = signal.signal(number, handler)
    return previous_handlers


@contextmanager
def _handle_stop_signals(handler: Callable[[int, object], None]) -> Iterator[None]:
    """Lets ``handler`` take the `STOP_SIGNALS` within the block."""
    previous_handlers = set_signal_handlers(dict.fromkeys(STOP_SIGNALS, handler))
    try:
        yield
    finally:
        for number, previous_handler in previous_handlers.items():
            signal.signal(number, previous_handler)


def _wait_and_forward_signals(
    processes: Sequence[Process], received_signals: Sequence[int], poll: Callable[[], None]
) -> None:
    """Waits for all processes, or until some time after one has failed; passes signals on."""
    num_forwarded = 0
    deadline_s = float("inf")
    while time.monotonic() < deadline_s:
        poll()
        # `poll` has read the exit codes; do not poll again, or a process due for a restart would be missed.
        if all(process.returncode is not None for process in processes):
            break
        time.sleep(_POLL_S)
        for number in received_signals[num_forwarded:]:
            num_forwarded += 1
            for process in processes:
                process.send_signal(number)
        if deadline_s == float("inf") and any(process.returncode for process in processes):
            deadline_s = time.monotonic() + _REPORT_S
    poll()


def _terminate_all(processes: Sequence[Process]) -> None:
    """Ends all processes that still run."""
    for process in processes:
        process.terminate()  # does nothing to one that has ended
    deadline_s = time.monotonic() + _END_S
    while any(process.poll() is None for process in processes) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
    for process in processes:
        process.kill()
        process.wait()


def exit_with_parent(parent_pid: int) -> None:
    """Makes this process stop when the process `parent_pid` exits."""
    global _parent_pid
    _parent_pid = parent_pid

    def watch() -> None:
        while not is_orphaned():
            time.sleep(_PARENT_POLL_S)
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(_ORPHAN_S)
        os._exit(1)

    threading.Thread(target=watch, name="dance-parent", daemon=True).start()


def is_orphaned() -> bool:
    """Returns whether the parent given to `exit_with_parent` has exited."""
    return _parent_pid is not None and os.getppid() != _parent_pid


def run_child(parent_pid: str, module: str, *arguments: str) -> None:
    """Runs the module of `make_child_command` in this process."""
    # Until the module sets its own handlers there is nothing to save, and a traceback would not help.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    exit_with_parent(int(parent_pid))
    sys.argv = [module, *arguments]
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as exit_request:
        if isinstance(exit_request.code, int) and is_orphaned():
            os._exit(exit_request.code)  # Python's own exit takes seconds on a busy machine
        raise
