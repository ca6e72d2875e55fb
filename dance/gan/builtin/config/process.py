"""The environment of a process: its device, and the terminal that it prints to.

A node's networks, optimizers and images are on its device. Messages and random numbers are always on the CPU,
so that results do not depend on the device.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from dance.base.site_names import add_site_names
from dance.base.write_text import escape_invisible
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.common.devices import check_device as check_device
from dance.gan.common.devices import choose_device

if TYPE_CHECKING:
    import torch

# While this environment variable is set nothing is printed, here and in child processes.
SILENT = "DANCE_SILENT"


def node_device(config: RunConfig) -> torch.device:
    """Returns the device of this process's nodes.

    Processes that were started together take the machine's GPUs in turn, unless the config names one.
    """
    has_siblings = under_torchrun() and not config.simulate
    return choose_device(config.device, int(os.environ.get("LOCAL_RANK", "0")) if has_siblings else None)


@contextmanager
def silent(enabled: bool = True) -> Iterator[None]:
    """Keeps a run within the block from printing its progress; errors are still raised."""
    if not enabled or SILENT in os.environ:
        yield
        return
    os.environ[SILENT] = "1"
    try:
        yield
    finally:
        del os.environ[SILENT]


def say(text: str) -> None:
    """Prints a line, with the names of sites filled in and control characters escaped.

    If its reader has gone (a closed terminal or pipe), nothing is printed from then on.
    """
    if SILENT in os.environ:
        return
    try:
        print(escape_invisible(add_site_names(text), lines=True), flush=True)
    except OSError:
        mute()


def mute() -> None:
    """Discards standard output and errors if their reader has gone, so that a run does not fail."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # tests and notebooks have streams without a file
            fd = stream.fileno()
            poll = select.poll()
            poll.register(fd, 0)  # with an empty mask, poll reports only errors and hang-ups
            if poll.poll(0):
                null_fd = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null_fd, fd)
                os.close(null_fd)
