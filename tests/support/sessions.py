"""Stand-ins for the start of a run: a simulated session on given images, and a gather without a meeting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData, RunData
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.session import Session
from dance.gan.builtin.stopping import Stop


def session_of(config: RunConfig, parts: Sequence[NodeData]) -> Session:
    """It writes no files, and hears no signals."""
    with Stop() as stop:
        data = RunData(parts=parts, real=None, num_classes=config.num_classes)
        return Session(config=config, data=data, run_id="test", stop=stop, usage=Usage())


def gather_objects(value: object) -> list[Any]:
    """Does the work of `RunMeeting.gather` in the default process group."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values
