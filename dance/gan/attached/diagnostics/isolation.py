"""Runs the script's code in a forked process, as a DataLoader does, where it cannot change this one."""

from __future__ import annotations

import gc
import json
import os
import signal
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import NoReturn

import torch

_TIMEOUT_S = 20  # the child may wait for a lock or a peer that only its parent has


def run_isolated(function: Callable[[], str | None]) -> str | None:
    """Returns the result of ``function``, which must use only the CPU. Raises OSError if there is none."""
    receiver, sender = Pipe(duplex=False)
    with receiver:
        with sender, warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # about forking a process with threads
            pid = os.fork()
            if pid == 0:
                _serve(function, sender)
        try:
            return _receive(receiver)
        finally:
            with suppress(ProcessLookupError, ChildProcessError):  # the script may reap all children
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


def _receive(receiver: Connection) -> str | None:
    if not receiver.poll(_TIMEOUT_S):
        raise TimeoutError(f"no result within {_TIMEOUT_S} s on one core")
    try:
        reply: dict[str, str | None] = json.loads(receiver.recv_bytes())
    except EOFError:
        raise ChildProcessError("its process has ended without a result") from None
    if "error" in reply:
        raise ChildProcessError(reply["error"])
    return reply["result"]


def _serve(function: Callable[[], str | None], sender: Connection) -> NoReturn:
    try:
        _detach(sender.fileno())
        sender.send_bytes(json.dumps({"result": function()}).encode())
    except Exception as error:
        sender.send_bytes(json.dumps({"error": repr(error)}).encode())
    finally:
        os._exit(0)


def _detach(kept_descriptor: int) -> None:
    """Cuts the child off from the script's finalizers, signal handlers, threads, files and sockets."""
    gc.disable()
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGALRM})
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(2 * _TIMEOUT_S)  # in case the parent is killed
    torch.set_num_threads(1)
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/dev/fd")):
        if descriptor != kept_descriptor:
            os.dup2(null, descriptor)
