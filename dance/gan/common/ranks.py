"""The processes that `dance fit` and `dance train` start on one machine: how they begin, and how they end."""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib import import_module

from dance.base.launch import EXIT_DIVERGED, EXIT_INTERRUPTED, EXIT_PEERS_LOST, launch, launch_forks
from dance.base.transcript import say
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.common.devices import choose_device

MAX_RESTARTS = 3  # of a process that the system has killed


def choose_launcher(device: str) -> Callable[..., bool]:
    """Forks share one start, but cannot use CUDA if an import has asked for a GPU."""
    return launch_forks if choose_device(device, 0).type == "cpu" else launch


def preload_engine() -> None:
    """Imports once for all forks what each would import at its start."""
    import_module("torch._dynamo")  # the first optimizer would
    import_module("dance.gan.attached.saving.checkpoints")  # `attach` would


def find_exit_code(work: Callable[[], object], *, explains_divergence: bool = False) -> int:
    """Does the work of a rank, and prints its error, unless that only repeats the error of a peer.

    With ``explains_divergence`` the message of a NonFiniteError names a remedy, to which the launcher points.
    """
    try:
        work()
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (DanceError, ValueError) as error:
        if os.environ.get("DANCE_TRACEBACK", "") not in ("", "0"):
            raise
        if str(error) != str(error.__cause__) or not isinstance(error.__cause__, PeerError):
            say(f"dance: node {os.environ['RANK']}: {error}", to_stderr=explains_divergence)
        if isinstance(error, PeerError):
            return EXIT_PEERS_LOST
        return EXIT_DIVERGED if explains_divergence and isinstance(error, NonFiniteError) else 1
    return 0
