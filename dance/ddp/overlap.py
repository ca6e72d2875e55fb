"""Lets the buckets of a step travel together between distant ranks, instead of one after another."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist

from dance.distributed import Work
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.connections import path_of
from dance.distributed.execution import Execution, submit
from dance.distributed.gloo.transport import Gloo
from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import Sites, hierarchy_of
from dance.distributed.request import CallId, Request
from dance.distributed.staging import is_staged
from dance.distributed.transport import Transport
from dance.plan import CHUNK_NUMEL

_RESIDUALS_LOCK = threading.Lock()


def submit_bucket(request: Request, group: dist.ProcessGroup | None, sites: Sites | None) -> Work:
    """Starts the asynchronous all-reduce ``request``, which shares no residual with a call in flight."""
    group, state = group_and_state(group)
    if sites is not None or not _may_overlap(request, group):
        work = submit(request, group, sites=sites)
        assert work is not None
        return work
    request.check()
    with state.beside(request.first.device):
        execution = _OverlappingExecution(request, state)
        if execution.is_direct:
            execution.run_direct(group)
        else:
            execution.run_encoded(group)
        execution.share_figures(group)
    return execution.work


def _may_overlap(request: Request, group: dist.ProcessGroup) -> bool:
    state = group_and_state(group)[1]
    device = request.first.device
    if not state.over_host or not state.wire.is_distant or is_staged(device):
        return False
    return not request.hierarchical or hierarchy_of(group, device) is None  # a site runs one call at a time


class _OverlappingExecution(Execution):
    """Sends on a channel of the group. The group's thread only waits for that, so calls end in order."""

    _own_s = 0.0
    _latency_s = 0.0

    def start(
        self,
        group: dist.ProcessGroup,
        call: CallId,
        body: Callable[[Transport], Any],
        *,
        inputs: Sequence[Any] = (),
        held: object = None,
    ) -> None:
        has_policy = any(hasattr(bundle.codec, "choose") for bundle in self.request.inputs)
        # Chunks of several calls would alternate on the wire, and a policy would take that for a slow link.
        if not self.over_wire or (has_policy and self.stats.numel > CHUNK_NUMEL):
            super().start(group, call, body, inputs=inputs, held=held)
            return

        def send(transport: Transport) -> Any:
            for flat_input in inputs:
                flat_input.wait_for_copy()
            start_s = time.monotonic()
            event = body(transport)
            self._own_s = time.monotonic() - start_s
            return event

        if has_policy and (path := path_of(group)) is not None:
            self._latency_s = path.round_trip_s * (1.5 if self.state.world > 2 else 1.0)
        gloo = self.select(group, call)
        assert isinstance(gloo, Gloo)
        future = gloo.run_on_channel(send)
        super().start(group, call, lambda _: future.result(), held=held)

    def _end(self, error: BaseException | None, event: Any = None) -> None:
        if self._latency_s:  # a policy is told what the call would have taken alone
            self.stats.seconds = min(self._own_s, self.stats.seconds + self._latency_s)
        super()._end(error, event)

    def _buffer(self, k: int, step: int, inputs: Sequence[Any]) -> EncodeBuffer:
        with _RESIDUALS_LOCK:  # looking a residual up may regroup the others
            return super()._buffer(k, step, inputs)
