"""The argument ``links`` of `attach`."""

from __future__ import annotations

import os
from typing import TypeAlias

import torch.distributed as dist

from dance import bandwidth
from dance.distributed import exchange
from dance.distributed.members import Members

LinksSetting: TypeAlias = "str | os.PathLike[str] | bandwidth.Trace | bandwidth.Links"


def emulate_link(setting: LinksSetting, rank: int, members: Members | None) -> exchange.EmulatedLink:
    """Returns the link of ``rank``. Raises ValueError or TypeError if ``setting`` is invalid."""
    num_ranks = dist.get_world_size() if members is None else max(rank, *members.progress.nodes) + 1
    if isinstance(setting, os.PathLike):
        setting = bandwidth.read_trace(os.fspath(setting))
    if isinstance(setting, bandwidth.Trace):
        setting = bandwidth.Links(default=bandwidth.Link(trace=setting))
    if isinstance(setting, str):
        setting = bandwidth.parse_links(setting, num_ranks)
    if not isinstance(setting, bandwidth.Links):
        raise TypeError(
            f'attach: expected links to be a text such as "10mbit,5ms", a path or a Trace, got {setting!r}'
        )
    return exchange.EmulatedLink(setting, rank)
