"""The environment of a process: its device, and the terminal that it prints to.

A node's networks, optimizers and images are on its device. Messages and random numbers are always on the CPU,
so that results do not depend on the device.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dance.base import transcript
from dance.base.site_names import add_site_names
from dance.base.transcript import SILENT
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.common.devices import choose_device

if TYPE_CHECKING:
    import torch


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
    """Prints lines, with the names of the nodes' sites filled in."""
    for line in add_site_names(text).split("\n"):
        transcript.say(line)
