"""Lets the buckets of a step travel together between distant ranks, instead of one after another.

A collective normally runs on the one thread of its group, so each bucket would wait for the round trips of
the one before it. Here buckets use further channels of the gloo transport.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

import torch.distributed as dist

from dance.distributed import Work
from dance.distributed.devices.staging import is_staged
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.execution import Body, Execution, submit
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.engine.pieces import FlatBuffer
from dance.distributed.engine.request import Request
from dance.distributed.groups.connections import estimate_path
from dance.distributed.transports.gloo.transport import Gloo
from dance.distributed.transports.hierarchy import Sites, get_hierarchy
from dance.distributed.transports.transport import Transport
from dance.plan import CHUNK_NUMEL

_TWO_HOP_ROUND_TRIPS = 1.5  # of an all-reduce among more than two ranks
_RESIDUALS_LOCK = threading.Lock()


def submit_bucket(request: Request, group: dist.ProcessGroup | None, sites: Sites | None) -> Work:
    """Starts the asynchronous all-reduce ``request``, which shares no residual with a call in flight."""
    group, state = get_group_and_state(group)
    if sites is not None or not _may_overlap(request, group):
        work = submit(request, group, sites=sites)
        assert work is not None
        return work
    request.check()
    with state.use_side_stream(request.first_tensor.device):  # on a GPU, in the group's side stream
        execution = _OverlappingExecution(request, state)
        execution.run(group)
        execution.sync_policy_stats(group)  # all-reduces the policies' measurements, if that is due
    return execution.work


def _may_overlap(request: Request, group: dist.ProcessGroup) -> bool:
    """Returns whether the call goes over gloo to distant ranks, in one level.

    Tensors of a device without kernels, which are staged through the CPU, never overlap.
    """
    _, state = get_group_and_state(group)
    device = request.first_tensor.device
    if not state.has_gloo or not state.wire.is_distant or is_staged(device):
        return False
    return not request.hierarchical or get_hierarchy(group, device) is None  # a site runs one call at a time


def _estimate_latency_s(group: dist.ProcessGroup, world: int) -> float:
    """Returns the time of the round trips of one all-reduce; 0 if TCP has not measured them."""
    path = estimate_path(group)
    if path is None:
        return 0.0
    num_round_trips = _TWO_HOP_ROUND_TRIPS if world > 2 else 1.0
    return path.round_trip_s * num_round_trips


class _OverlappingExecution(Execution):
    """Sends on a channel of the group. The group's thread only waits for that, so calls end in order."""

    def _dispatch(self, group: dist.ProcessGroup, transport: Transport, body: Body) -> None:
        """Starts ``body``, the communication of the call, on a channel if it can, else as usual."""
        has_policy = any(hasattr(bundle.codec, "choose") for bundle in self.request.inputs)
        # Chunks of several calls would alternate on the wire, and a policy would take that for a slow link.
        if not isinstance(transport, Gloo) or (has_policy and self.stats.numel > CHUNK_NUMEL):
            super()._dispatch(group, transport, body)
            return
        latency_s = _estimate_latency_s(group, self.state.world) if has_policy else 0.0
        future = transport.run_on_channel(body)

        def wait_for_channel(_: Transport) -> None:
            start_s = time.monotonic()
            future.result()
            # A policy is told what the call would have taken alone.
            self.stats.seconds = min(self.stats.seconds, time.monotonic() - start_s + latency_s)

        super()._dispatch(group, transport, wait_for_channel)

    def _make_buffers(self, inputs: Sequence[FlatBuffer], steps: Sequence[int]) -> list[EncodeBuffer]:
        with _RESIDUALS_LOCK:  # looking a residual up may regroup the others
            return super()._make_buffers(inputs, steps)
