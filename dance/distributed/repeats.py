"""The one fast path: a synchronous all-reduce that repeats an earlier one reuses its checks and decisions.

Checking a call and choosing its codec and transport take as long as all-reducing 64 KiB on a fast link.

Calls whose codec a policy chooses, and calls in two levels, are not remembered.
"""

from __future__ import annotations

import time
from collections.abc import Hashable
from dataclasses import asdict, replace
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.distributed.buffers import EncodeBuffer, make_placeholder
from dance.distributed.direct import Direct
from dance.distributed.execution import Execution, find_call_hierarchy
from dance.distributed.gloo.pair import plan_pair_sum
from dance.distributed.gloo.transport import Gloo
from dance.distributed.group import GroupState, get_group_and_state, get_state
from dance.distributed.hierarchy import GroupLike, process_group
from dance.distributed.profiling import is_profiling
from dance.distributed.request import CallId, Request, is_policy, make_bundle
from dance.distributed.timeouts import add_likely_causes
from dance.distributed.work import CallStats

_MAX_REPEATS = 1024  # of a group


def repeat(tensor: torch.Tensor, group: GroupLike, arguments: Hashable) -> bool:
    """All-reduces ``tensor`` if a call with these ``arguments`` was remembered; returns whether it did."""
    if not _is_plain(tensor, group) or is_profiling():
        return False
    torch_group, state = get_group_and_state(process_group(group))
    try:
        remembered = state.repeats.get((arguments, tensor.numel(), tensor.dtype))
    except TypeError:  # an argument cannot be hashed
        return False
    if remembered is None or not state.has_gloo:
        return False
    remembered.run(tensor if tensor.dim() == 1 else tensor.view(-1), torch_group, state)
    return True


def remember(request: Request, group: GroupLike, arguments: Hashable) -> None:
    """Prepares `repeat` for a synchronous all-reduce without feedback that has just succeeded."""
    [bundle] = request.inputs
    tensor = request.first_tensor
    if is_policy(bundle.codec) or not isinstance(bundle.codec, str | Codec | None):
        return
    if (
        not request.compressible
        or not _is_plain(tensor, group)
        or find_call_hierarchy(request, group) is not None
    ):
        return
    state = get_state(process_group(group))
    if state.has_gloo:
        if len(state.repeats) >= _MAX_REPEATS:
            state.repeats.clear()
        # The placeholder takes no memory. Constructing an `Execution` decides, but sends nothing.
        vector = make_placeholder(tensor.numel(), tensor.dtype, tensor.device)
        request = replace(request, inputs=[make_bundle(vector, bundle.codec, bundle.keys[0])])
        state.repeats[arguments, tensor.numel(), tensor.dtype] = _Repeat(Execution(request, state))


def _is_plain(tensor: torch.Tensor, group: GroupLike) -> bool:
    """Returns whether a transport can work on ``tensor`` in place, and ``group`` is a process group."""
    if type(tensor) is not torch.Tensor or not (group is None or isinstance(group, dist.ProcessGroup)):
        return False
    is_dense = tensor.is_cpu and tensor.layout is torch.strided and tensor.is_contiguous()
    return is_dense and not (tensor.requires_grad or tensor.is_neg())


class _Repeat:
    """What an `Execution` has decided; it holds no tensor of the caller."""

    def __init__(self, execution: Execution) -> None:
        self._request = execution.request
        self._is_direct = execution.is_direct
        self._codec = execution.bundles[0].codec
        self._keys = execution.bundles[0].keys
        self._stats = asdict(execution.stats)
        self._wire = execution.state.wire
        buffer = EncodeBuffer(self._codec, self._request.first_tensor)
        self._pair_sum = None if self._is_direct else plan_pair_sum(self._wire, self._request, buffer)

    def run(self, vector: torch.Tensor, group: dist.ProcessGroup, state: GroupState) -> None:
        stats = CallStats(**self._stats)
        buffer = EncodeBuffer(self._codec, vector)
        if self._is_direct:
            self._run_direct(buffer, stats, group, state)
        else:
            self._run_encoded(buffer, stats, state)

    def _run_encoded(self, buffer: EncodeBuffer, stats: CallStats, state: GroupState) -> None:
        call = state.next_call(self._request, self._keys)  # the identity by which the ranks match this call
        # These four determine the random numbers of a stochastic codec.
        buffer.key = self._keys[0] or ""
        buffer.seed = self._request.seed or 0
        buffer.step = call.number
        buffer.rank = state.rank
        errors: list[BaseException] = []
        state.worker.run(partial(self._send, call, buffer, stats, errors))
        state.totals.add(stats, failed=bool(errors))
        if errors:
            raise errors.pop()

    def _run_direct(
        self, buffer: EncodeBuffer, stats: CallStats, group: dist.ProcessGroup, state: GroupState
    ) -> None:
        x = buffer.values
        start_s = time.monotonic()
        try:
            Direct(group, stats, x.device).run(self._request, [buffer], x).wait()
        except BaseException as error:
            add_likely_causes(error)
            raise
        if self._request.mean:
            with torch.inference_mode(x.is_inference()):
                x.div_(state.world)
        # If this call overlapped the previous one, the timer divides their time by their bytes.
        stats.seconds = state.direct_timer.duration_s(start_s, time.monotonic(), stats.raw_bytes)
        state.totals.add(stats, failed=False)

    def _send(
        self, call: CallId, buffer: EncodeBuffer, stats: CallStats, errors: list[BaseException]
    ) -> None:
        """Runs the all-reduce. An error goes into ``errors``, as this may run on the group's thread."""
        start_s = time.monotonic()
        try:
            if self._pair_sum is None or not self._pair_sum.run(call, buffer, stats):
                Gloo(self._wire, call, stats).run(self._request, [buffer], buffer.values)
        except BaseException as error:
            errors.append(error)
        stats.seconds = time.monotonic() - start_s
