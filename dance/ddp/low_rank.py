"""Connects the hook's buckets and residuals to the reducer of `dance.lowrank`."""

from __future__ import annotations

from bisect import bisect
from functools import partial

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.codecs import Codec
from dance.ddp.buckets import Batch, BucketPart
from dance.ddp.futures import run_after
from dance.ddp.overlap import submit_bucket
from dance.ddp.state import CompressionState
from dance.distributed.buffers import make_placeholder
from dance.distributed.device_packets import coding_device
from dance.distributed.group import get_group_and_state, get_state
from dance.distributed.meters import GroupLink
from dance.lowrank.budget import Budget
from dance.lowrank.outlook import make_outlook
from dance.lowrank.peers import Peers, route_late_parts
from dance.lowrank.planner import Gradients
from dance.lowrank.settings import LowRankCodec

# Messages of a step. More of them overlap better with the backward pass, and fewer fill a GPU better.
MAX_MESSAGES = 6
_MAX_DISTANT_MESSAGES = 4  # over NCCL, where each waits for the link's delay after the one before it
_LATE_MESSAGE_NUMEL = 1 << 22  # on a CPU; a small prompt part gains less by leaving early than its calls cost
_BUCKET_NUMEL = 1 << 23  # holds one of DDP's usual buckets


def uses_low_rank(state: CompressionState) -> bool:
    """Returns whether the present step is one of the codec "lowrank"."""
    return isinstance(state.codec, LowRankCodec) and dist.get_world_size(state.module.group) > 1


def announce_bucket(state: CompressionState, buffer: torch.Tensor, *, is_first: bool) -> None:
    """Tells the reducer that the backward pass has filled a bucket; the first one begins its step."""
    if is_first:
        assert state.look_ahead is not None
        outlook = make_outlook(state.module.budget, state.look_ahead, state.pace.clock.compute_s)
        state.low_rank.begin_step(state.codec, outlook, make_peers(state), buffer.device)
        num_messages = _count_messages(state, buffer.device)
        state.low_rank.message_ends = list_message_ends(state.module.budget, num_messages)
    state.low_rank.rate.add_bucket(buffer.numel())


def list_message_ends(budget: Budget, num_messages: int) -> list[int]:
    """Returns after how many elements of a step each message but the last is full.

    The largest tensor is usually the embedding, whose gradient comes last. Nothing hides its time on the
    wire, so a message ends before its bucket.
    """
    ends = [budget.numel * number // num_messages for number in range(1, num_messages)]
    before_largest = budget.numel - budget.max_numel - min(_BUCKET_NUMEL, budget.numel // 16)
    index = bisect(ends, before_largest)
    if index < len(ends):
        ends[index] = before_largest
    return ends


def _count_messages(state: CompressionState, device: torch.device) -> int:
    if state.low_rank.rate.wait < 1.0 and device.type == "cpu":
        return min(MAX_MESSAGES, 1 + state.module.budget.numel // _LATE_MESSAGE_NUMEL)
    group_state = get_state(state.group)
    is_gloo = group_state.choose_backend(device).is_gloo  # there distant messages travel together
    return _MAX_DISTANT_MESSAGES if not is_gloo and group_state.is_distant else MAX_MESSAGES


def start_tiles(
    state: CompressionState, batch: Batch, part: BucketPart[Codec | None]
) -> Future[torch.Tensor]:
    """Starts to average ``part``; the future completes with the step, if not earlier."""
    [grads] = batch.take(part, whole=True)
    gradients = Gradients(
        names=part.names,
        shapes=[batch.bucket.shapes[position] for position in part.positions],
        values=grads,
        residuals=_get_residuals(state, part, coding_device(grads.device)),
        budget=state.module.budget,
    )
    peers = make_peers(state)
    future = state.low_rank.start(gradients, peers, weight=1.0 / peers.world)
    if batch.buffer is not None and len(part.runs) == 1:  # `take` has returned a view
        return future
    return run_after([future], partial(batch.put_back, part, [grads]), result=grads)


def _get_residuals(
    state: CompressionState, part: BucketPart[Codec | None], device: torch.device
) -> list[torch.Tensor]:
    """Returns the residuals of ``part`` on ``device``; those of the last step with few calls for each."""
    feedback = state.residuals
    has_no_copies = feedback.drops
    residuals = []
    for name, size in zip(part.names, part.shapes, strict=True):
        residual = feedback.residual(name) if has_no_copies else None
        if residual is None or residual.device != device or residual.shape != size:
            residual = state.residual(name, make_placeholder(size.numel(), torch.float32, device))
        residuals.append(residual)
    if has_no_copies:
        feedback.touch(part.names)
        feedback.save(part.names, None)  # `forget_step` must know the names
    return residuals


def make_peers(state: CompressionState) -> Peers:
    group, _ = get_group_and_state(state.group)
    return route_late_parts(partial(_make_group_peers, state), group, state.codec, state.module.device)


def _make_group_peers(state: CompressionState, group: dist.ProcessGroup) -> Peers:
    return Peers(
        world=dist.get_world_size(group),
        submit=partial(submit_bucket, group=group, sites=state.sites),
        link=GroupLink(group),
        hierarchical=state.hierarchical,
        seed=state.seed,
        count=state.count_low_rank,
    )
