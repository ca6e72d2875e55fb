"""The codec "lowrank" between the replicas of HSDP. A rank's shard of a parameter is a matrix of its own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.base import slurm
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.device_packets import coding_device
from dance.distributed.execution import submit
from dance.distributed.meters import GroupLink
from dance.distributed.request import Request
from dance.distributed.work import Work
from dance.fsdp.message import GradientMessage
from dance.lowrank.budget import Budget
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.pace.report import Team


def make_peers(group: dist.ProcessGroup, seed: int, count: Callable[[Work, int], None]) -> Peers:
    return Peers(
        world=group.size(),
        submit=partial(_submit, group),
        link=GroupLink(group),
        hierarchical=True,
        seed=seed,
        count=count,
    )


def make_team(group: dist.ProcessGroup) -> Team:
    return Team(
        size=group.size(),
        member="replica",
        is_speaker=slurm.get_local_rank(dist.get_rank(), dist.get_world_size()) == 0,
    )


def describe_shards(
    message: GradientMessage, shards: torch.Tensor, feedback: ErrorFeedback, budget: Budget
) -> Gradients:
    """Returns this rank's ``shards`` of a message, padding included, with their residuals."""
    shapes = _list_shard_shapes(message)
    residual = feedback.get_or_create(message.key, shards).to(coding_device(shards.device))
    feedback.put("residual", message.key, residual)
    feedback.save([message.key], residual)  # for `forget_step`
    return Gradients(
        names=tuple(param.name for param in message.parameters),
        shapes=shapes,
        values=shards,
        residuals=torch.split(residual, [shape.numel() for shape in shapes]),
        budget=budget,
    )


def make_budget(messages: Sequence[GradientMessage]) -> Budget:
    return Budget([shape for message in messages for shape in _list_shard_shapes(message)])


def _list_shard_shapes(message: GradientMessage) -> list[torch.Size]:
    shapes = []
    for param in message.parameters:
        stacked_rows, *other_sides = param.get_stacked_shape(message.world)
        shapes.append(torch.Size([stacked_rows // message.world, *other_sides]))
    return shapes


def _submit(group: dist.ProcessGroup, request: Request) -> Work:
    work = submit(request, group)
    assert work is not None
    return work
