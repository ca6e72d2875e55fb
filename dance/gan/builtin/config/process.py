"""The environment of a process: its device, and the terminal that it prints to.

A node's networks, optimizers and images are on its device. Messages and random numbers are always on the CPU,
so that results do not depend on the device.
"""

from __future__ import annotations

import os
import re
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from dance.base.site_names import add_site_names
from dance.base.write_text import escape_invisible
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.config.settings import refusal

if TYPE_CHECKING:
    import torch

_DEVICE_PATTERN = re.compile(r"auto|cpu|cuda(:\d+)?")
# While this environment variable is set nothing is printed, here and in child processes.
SILENT = "DANCE_SILENT"


def check_device(name: str) -> None:
    """Raises ValueError, with the remedy, for a device that is unknown or not in this machine."""
    if _DEVICE_PATTERN.fullmatch(name) is None:
        raise refusal("device", f"unknown {name!r}; choose from auto, cpu, cuda or, by its number, cuda:0")
    if not name.startswith("cuda"):
        return
    import torch  # not at the top, because --help and most checks of settings do not need it

    if not torch.cuda.is_available():
        version = torch.__version__
        if torch.version.cuda or torch.version.hip:
            reason = f"torch {version} finds no GPU, which `nvidia-smi` should list"
        else:
            reason = f"torch {version} is built for the CPU alone; install one for GPUs (https://pytorch.org)"
        raise refusal("device", f"{name}: {reason}; or use --device cpu")

    _, _, index_text = name.partition(":")
    index = int(index_text) if index_text else 0
    count = torch.cuda.device_count()
    if index < count:
        return
    if count == 1:
        raise refusal("device", f"{name}: torch finds 1 GPU; use cuda:0")
    raise refusal("device", f"{name}: torch finds {count} GPUs; use cuda:0 to cuda:{count - 1}")


def node_device(config: RunConfig) -> torch.device:
    """Returns the device of this process's nodes.

    Processes that were started together take the machine's GPUs in turn, unless the config names one.
    """
    import torch

    name = config.device
    check_device(name)
    if name == "cpu" or (name == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    if ":" in name:
        return torch.device(name)
    if under_torchrun() and not config.simulate:
        local_rank = int(os.environ.get("LOCAL_RANK", "0"))
        return torch.device("cuda", local_rank % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())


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
