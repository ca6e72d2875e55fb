"""Connects the hook's buckets and residuals to the reducer of `dance.lowrank`."""

from __future__ import annotations

from functools import partial

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.codecs import Codec
from dance.ddp.buckets import Batch, BucketPart
from dance.ddp.futures import run_after
from dance.ddp.overlap import submit_bucket
from dance.ddp.state import CompressionState
from dance.distributed.device_packets import coding_device
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.settings import LowRankCodec


def uses_low_rank(state: CompressionState) -> bool:
    """Returns whether the present step is one of the codec "lowrank"."""
    if not isinstance(state.codec, LowRankCodec) or state.step < state.start_step:
        return False
    return dist.get_world_size(state.module.group) > 1


def announce_bucket(state: CompressionState, buffer: torch.Tensor, *, is_first: bool) -> None:
    """Tells the reducer that the backward pass has filled a bucket; the first one begins its step."""
    if is_first:
        assert state.look_ahead is not None
        floor_bits = state.module.budget.choose_floor_bits(under_muon=state.look_ahead.follows_muon)
        state.low_rank.begin_step(state.codec, floor_bits, _make_peers(state), buffer.device)
    state.low_rank.rate.add_bucket(buffer.numel())


def start_tiles(
    state: CompressionState, batch: Batch, part: BucketPart[Codec | None]
) -> Future[torch.Tensor]:
    """Starts to average ``part``; the future completes with the step, if not earlier."""
    [grads] = batch.take(part, whole=True)
    template = torch.empty(1, dtype=torch.float32, device=coding_device(grads.device))
    names_and_sizes = zip(part.names, part.shapes, strict=True)
    gradients = Gradients(
        names=part.names,
        shapes=[batch.bucket.shapes[position] for position in part.positions],
        values=grads,
        residuals=[state.residual(name, template.expand(size)) for name, size in names_and_sizes],
        budget=state.module.budget,
    )
    peers = _make_peers(state)
    future = state.low_rank.start(gradients, peers, weight=1.0 / peers.world)
    return run_after([future], partial(batch.put_back, part, [grads]), result=grads)


def _make_peers(state: CompressionState) -> Peers:
    module = state.module
    return Peers(
        world=dist.get_world_size(module.group),
        submit=lambda request: submit_bucket(request, module.group, state.sites),
        hierarchical=state.hierarchical,
        seed=state.seed,
        count=state.count_low_rank,
    )
