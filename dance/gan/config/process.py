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

from dance.base.site_names import named
from dance.base.write_text import visible
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.config.settings import refusal

if TYPE_CHECKING:
    import torch

_NAMES = re.compile(r"auto|cpu|cuda(:\d+)?")
# While this environment variable is set nothing is printed, here and in child processes.
SILENT = "DANCE_SILENT"


def check_device(text: str) -> None:
    """Raises ValueError, with the remedy, for a device that is unknown or not in this machine."""
    if _NAMES.fullmatch(text) is None:
        raise refusal("device", f"unknown {text!r}; choose from auto, cpu, cuda or, by its number, cuda:0")
    if not text.startswith("cuda"):
        return
    import torch  # here, because help and checks of settings need none

    if not torch.cuda.is_available():
        version = torch.__version__
        why = f"torch {version} finds no GPU, which `nvidia-smi` should list"
        if not (torch.version.cuda or torch.version.hip):
            why = f"torch {version} is built for the CPU alone; install one for GPUs (https://pytorch.org)"
        raise refusal("device", f"{text}: {why}; or use --device cpu")
    count, number = torch.cuda.device_count(), int(text.partition(":")[2] or 0)
    if number >= count:
        known = "cuda:0" if count == 1 else f"cuda:0 to cuda:{count - 1}"
        raise refusal("device", f"{text}: torch finds {count} GPU{'s' * (count > 1)}; use {known}")


def node_device(config: RunConfig) -> torch.device:
    """Returns the device of this process's nodes.

    Processes that were started together take the machine's GPUs in turn, unless the config names one.
    """
    import torch

    text = config.device
    check_device(text)
    if text == "cpu" or (text == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    if ":" in text:
        return torch.device(text)
    if under_torchrun() and not config.simulate:
        return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())


@contextmanager
def silent(wanted: bool = True) -> Iterator[None]:
    """Keeps a run within the block from printing its progress; errors are still raised."""
    if not wanted or SILENT in os.environ:
        yield
        return
    os.environ[SILENT] = "1"
    try:
        yield
    finally:
        del os.environ[SILENT]


def say(text: str) -> None:
    """Prints a line. If its reader has gone (a closed terminal or pipe), nothing is printed from then on."""
    if SILENT in os.environ:
        return
    try:
        print(visible(named(text), lines=True), flush=True)
    except OSError:
        mute()


def mute() -> None:
    """Discards standard output and errors if their reader has gone, so that a run does not fail."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # tests and notebooks have streams without a file
            number = stream.fileno()
            poll = select.poll()
            poll.register(number, 0)
            if poll.poll(0):
                nowhere = os.open(os.devnull, os.O_WRONLY)
                os.dup2(nowhere, number)
                os.close(nowhere)
