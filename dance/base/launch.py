"""Launches a local process per node with torchrun's variables; signals are forwarded, and orphans exit."""

from __future__ import annotations

import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from dance.errors import DanceError, NonFiniteError

# Exit codes of a process that Ctrl-C stopped, whose training ended in NaN, or that only lost its peers.
INTERRUPTED, DIVERGED, LOST = 130, 3, 4
STOPPING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_ORPHAN_S = 6.0  # time for a process to save its state after its parent has died
_REPORT_S, _END_S = 5.0, 10.0  # time after the first failure: to report it, and then to exit
_POLL_S = 0.05
# torch's store does a reverse DNS lookup for each client, and serves no other meanwhile. Without a DNS server
# it would stall for 10 s; glibc reads its timeouts from this variable.
SHORT_LOOKUPS = {"RES_OPTIONS": os.environ.get("RES_OPTIONS", "timeout:1 attempts:2")}
_parent: int | None = None
# Imports this package, not an unbuilt one in the current folder, such as the source tree.
_BEGIN = """import sys
sys.path.insert(0, sys.argv[1])
import dance
del sys.path[0]
from dance.base.launch import begin
begin(*sys.argv[2:])"""


def command(module: str, arguments: Sequence[str]) -> list[str]:
    """Returns the command line of `python -m module arguments` for a process that ends when this one does."""
    home = str(Path(__file__).resolve().parents[2])
    return [sys.executable, "-c", _BEGIN, home, str(os.getpid()), module, *arguments]


def launch(
    module: str,
    arguments: Sequence[str],
    *,
    num_processes: int,
    threads: int = 1,
    files: Sequence[int] = (),
    environment: Mapping[str, str] | None = None,
    poll: Callable[[], None] = lambda: None,
    restarts: int = 0,
) -> bool:
    """Runs `python -m module arguments` in local processes; returns whether Ctrl-C or a signal ended them.

    The processes get torchrun's variables (RANK, WORLD_SIZE and so on) and those of `environment`, share this
    terminal and inherit the open `files`. SIGINT, SIGTERM and SIGHUP are forwarded to them. `poll` is called
    many times a second, and once after they have ended. A process killed by any other signal is restarted up
    to `restarts` times, unless the launcher was told to stop.
    Raises NonFiniteError if training diverged in one of them, DanceError if one failed.
    """
    from torch.distributed import TCPStore  # type: ignore[attr-defined]  # public, but not in the stubs

    with socket.create_server(("127.0.0.1", 0)) as server:  # IPv4: its loopback address needs no DNS
        port = server.getsockname()[1]
        store = TCPStore(
            "127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach()
        )
    common = {**os.environ, **variables(store.port, num_processes, num_processes, threads)}

    def start(rank: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            command(module, arguments),
            env={**common, "RANK": str(rank), "LOCAL_RANK": str(rank), **(environment or {})},
            pass_fds=files,
            start_new_session=True,  # so that Ctrl-C arrives only once, forwarded by this process
        )

    kills = kills_for_memory()
    codes, came = supervise(start, num_processes, poll, restarts)
    # Processes that were stopped, or only lost a peer, did not cause the failure.
    innocent = (0, INTERRUPTED, -signal.SIGTERM, LOST)
    failed = {rank: code for rank, code in codes.items() if code not in innocent}
    if came and all(-code in STOPPING for code in failed.values()):
        return True
    if DIVERGED in codes.values():
        raise NonFiniteError("training has diverged; the message above says when, and what to do")
    if not failed and INTERRUPTED in codes.values():
        return True
    failed = failed or {rank: code for rank, code in codes.items() if code}
    if not failed:
        return False
    rank, code = next(iter(failed.items()))
    text = f"failed with exit code {code}; its message is above"
    if code < 0:
        text = ended_by(-code, kills, "; use fewer --d-nodes, a smaller network or --simulate")
    raise DanceError(f"node {rank} of {num_processes} {text}")


def kills_for_memory() -> list[str]:
    """Returns Linux's count of the processes that it has killed for lack of memory."""
    with suppress(OSError):
        lines = Path("/proc/vmstat").read_text().splitlines()
        return [line for line in lines if line.startswith("oom_kill ")]
    return []


def ended_by(number: int, kills: list[str], to_save_memory: str = "") -> str:
    """Says what is known of a process that a signal ended; `kills` is `kills_for_memory()` at its start."""
    text = f"was ended by signal {number} ({signal.strsignal(number)})"
    if number != signal.SIGKILL:
        return f"{text}; PYTHONFAULTHANDLER=1 shows where"
    if kills_for_memory() == kills:
        return text
    text += "; the kernel has run out of memory during this run, and `dmesg` says what it killed"
    return text + to_save_memory


def variables(port: int, world: int, local_world: int, threads: int = 1) -> dict[str, str]:
    """Returns torchrun's variables, except the ranks, for processes whose store is at a local port."""
    return {
        **SHORT_LOOKUPS,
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


def loopback_interface() -> str:
    """Returns the name of the loopback interface: "lo" on Linux, "lo0" on macOS."""
    return "lo0" if sys.platform == "darwin" else "lo"


def supervise(
    start: Callable[[int], subprocess.Popen[bytes]], count: int, poll: Callable[[], None], restarts: int
) -> tuple[dict[int, int], list[int]]:
    """Starts `count` processes as `launch` describes; returns their exit codes and the signals received."""
    processes: list[subprocess.Popen[bytes]] = []
    left = dict.fromkeys(range(count), restarts)

    def watch() -> None:
        poll()
        for rank, process in enumerate(processes):
            code = process.poll() or 0
            if code < 0 and -code not in STOPPING and left[rank] and not came:
                left[rank] -= 1
                processes[rank] = start(rank)

    with noted_signals() as came:
        try:
            processes.extend(map(start, range(count)))
            _follow(processes, came, watch)
            return {rank: process.poll() or 0 for rank, process in enumerate(processes)}, came
        finally:
            _end(processes)


@contextmanager
def noted_signals() -> Iterator[list[int]]:
    """Yields a list that collects the `STOPPING` signals received within the block; main thread only."""
    came: list[int] = []
    with _handled(lambda number, _: came.append(number)):
        yield came


@contextmanager
def interruptible() -> Iterator[None]:
    """Turns SIGTERM and SIGHUP within the block into KeyboardInterrupt, as Ctrl-C is.

    The first process of a container would ignore signals without a handler.
    """

    def interrupt(_: int, __: object) -> None:
        raise KeyboardInterrupt

    with _handled(interrupt):
        yield


def handle(handlers: Mapping[int, Any]) -> dict[int, Any]:
    """Sets handlers of signals, except SIGHUP under nohup; returns the former ones.

    It does nothing outside the main thread, which alone receives signals.
    """
    if threading.current_thread() is not threading.main_thread():
        return {}
    ignored = signal.SIGHUP if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else None
    return {number: signal.signal(number, each) for number, each in handlers.items() if number != ignored}


@contextmanager
def _handled(handler: Callable[[int, object], None]) -> Iterator[None]:
    kept = handle(dict.fromkeys(STOPPING, handler))
    try:
        yield
    finally:
        for number, before in kept.items():
            signal.signal(number, before)


def _follow(
    processes: Sequence[subprocess.Popen[bytes]], came: Sequence[int], poll: Callable[[], None]
) -> None:
    """Waits for all processes, or until some time after one has failed; passes signals on."""
    passed_on, deadline_s = 0, float("inf")
    while time.monotonic() < deadline_s:
        poll()
        # `poll` has read the exit codes; do not poll again, or a process due for a restart would be missed.
        if None not in [process.returncode for process in processes]:
            break
        time.sleep(_POLL_S)
        for number in came[passed_on:]:
            passed_on += 1
            for process in processes:
                process.send_signal(number)
        if deadline_s == float("inf") and any(process.returncode for process in processes):
            deadline_s = time.monotonic() + _REPORT_S
    poll()


def _end(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Ends all processes that still run."""
    for process in processes:
        process.terminate()  # does nothing to one that has ended
    deadline_s = time.monotonic() + _END_S
    while None in [process.poll() for process in processes] and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
    for process in processes:
        process.kill()
        process.wait()


def end_with(parent: int) -> None:
    """Makes this process stop when the process `parent` exits."""
    global _parent
    _parent = parent

    def watch() -> None:
        while not orphaned():
            time.sleep(0.25)
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(_ORPHAN_S)
        os._exit(1)

    threading.Thread(target=watch, name="dance-parent", daemon=True).start()


def orphaned() -> bool:
    """Returns whether the parent given to `end_with` has exited."""
    return _parent is not None and os.getppid() != _parent


def begin(parent: str, module: str, *arguments: str) -> None:
    """Runs the module of `command` in this process."""
    # Until the module sets its own handlers there is nothing to save, and a traceback would not help.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    end_with(int(parent))
    sys.argv = [module, *arguments]
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        if isinstance(ended.code, int) and orphaned():  # Python's own exit takes seconds on a busy machine
            os._exit(ended.code)
        raise
