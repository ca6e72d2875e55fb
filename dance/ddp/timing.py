"""Connects the hook to `dance.pace`."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.base import slurm
from dance.ddp.low_rank import uses_low_rank
from dance.ddp.state import CompressionState
from dance.distributed.hierarchy import hierarchies
from dance.distributed.streams import Stopwatch
from dance.lowrank.settings import may_be_late
from dance.pace.report import Team


def begin_stall(state: CompressionState, device: torch.device, *, is_first: bool) -> Stopwatch | None:
    """Starts to time the hook's call for a bucket; None if nothing needs that."""
    if not state.pace.reports and not may_be_late(state.codec):
        return None
    if is_first:
        _begin_step(state)
    return state.pace.clock.begin_stall(device)


def _begin_step(state: CompressionState) -> None:
    pace = state.pace
    # The clock counts a step only when the next one begins, so this holds in the first two steps. The second
    # must look again, because the collectives of the first find out which ranks share a machine.
    is_starting = pace.clock.totals.steps == 0
    team = _find_team(state) if is_starting else pace.team
    rate = state.low_rank.rate
    worth = rate.worth if uses_low_rank(state) else 1.0
    pace.observe(team, is_late=rate.follows_link and rate.wait < 1.0, worth=worth)
    pace.begin_step()


def end_stall(stall: Stopwatch | None, future: Future[torch.Tensor], *, is_last: bool) -> None:
    """Ends it. After the last bucket the backward pass waits for the ``future``, which ends last."""
    if stall is not None and is_last:
        future.add_done_callback(lambda _: stall.lap())
    elif stall is not None:
        stall.lap()


def _find_team(state: CompressionState) -> Team | None:
    group = state.group
    world = dist.get_world_size(group)
    if group is None or world == 1:
        return None
    site_sizes = [hierarchy.size for hierarchy in hierarchies(group)]
    if state.sites is not None:
        site_sizes = [len(site) for site in state.sites if dist.get_rank() in site]
    has_machines = bool(site_sizes) or os.environ.get("LOCAL_WORLD_SIZE") == "1"
    return Team(
        size=world / max(site_sizes, default=1),
        member="machine" if has_machines else "rank",
        is_speaker=slurm.get_local_rank(dist.get_rank(), dist.get_world_size()) == 0,
    )
