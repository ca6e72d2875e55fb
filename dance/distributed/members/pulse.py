"""`Pulse`: a small process that shows at the store that its parent runs.

The threads of a rank fall silent during a call that holds the GIL, such as ``json.load``. This file is also
the program of that process. It writes the store's two requests itself, since importing torch takes seconds.
Their format is private to torch; tests/synchronous/test_pulse.py checks it against torch's servers.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import struct
import subprocess
import sys
import time
from contextlib import suppress
from typing import NamedTuple

_LOG = logging.getLogger("dance.members")
_GREETING = struct.pack("=BI", 0, 0x3C85F7CE)  # a TCPStore expects it first
_SET = b"\x01"
_TIMEOUT_S = 5.0


class Target(NamedTuple):
    """A key of a TCPStore, with all its prefixes."""

    host: str
    port: int
    key: str


class Pulse:
    """Keeps setting a key to ``name`` and a new number, unless this process is suspended or has ended."""

    def __init__(self, name: str, interval_s: float) -> None:
        self._name = name
        self._interval_s = interval_s
        self._target: Target | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def send_to(self, target: Target | None) -> None:
        """None ends the pulse."""
        if target == self._target:
            return
        self._target = target
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None
        if target is None:
            return
        try:
            self._process = self._start(target)
        except OSError as error:
            _LOG.warning(
                "dance: cannot start the process that shows that this rank is alive (%s); raise timeout_s "
                "above the longest call that holds the GIL",
                error,
            )

    def _start(self, target: Target) -> subprocess.Popen[bytes]:
        if not sys.executable or getattr(sys, "frozen", False):  # a bundled program would start itself again
            raise FileNotFoundError(f"{sys.executable!r} is no Python interpreter")
        arguments = map(str, (*target, self._name, self._interval_s, os.getpid()))
        return subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # the script may outlive a Ctrl-C
        )


def _beat(target: Target, name: str, interval_s: float, parent: int) -> None:
    while _outlasts(parent, interval_s):
        with suppress(OSError), socket.create_connection((target.host, target.port), _TIMEOUT_S) as store:
            store.sendall(_GREETING)
            while _outlasts(parent, interval_s):
                if not _is_suspended(parent):
                    store.sendall(_SET + _frame(f"/{target.key}") + _frame(f"{name} {time.monotonic_ns()}"))


def _outlasts(parent: int, seconds: float) -> bool:
    """Waits, and returns whether ``parent`` still exists. Its forked children may keep the pipe open."""
    closed_pipes, _, _ = select.select([sys.stdin], [], [], seconds)
    return not closed_pipes and os.getppid() == parent


def _is_suspended(process: int) -> bool:
    with open(f"/proc/{process}/status", "rb") as status:
        return b"\nState:\tT" in status.read()


def _frame(text: str) -> bytes:
    data = text.encode()
    return struct.pack("=Q", len(data)) + data


if __name__ == "__main__":
    host, port, key, name, interval_s, parent = sys.argv[1:]
    _beat(Target(host, int(port), key), name, float(interval_s), int(parent))
