"""The one fast path: a synchronous all-reduce that repeats an earlier one reuses its checks and decisions.

Checking a call and choosing its codec and transport take as long as all-reducing 64 KiB on a fast link.

`Auto` is still asked for each call. Calls with any other policy, and calls in two levels, are not remembered.
"""

from __future__ import annotations

import time
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.distributed.buffers import EncodeBuffer, make_placeholder
from dance.distributed.bypass import bypass
from dance.distributed.call_stats import CallStats
from dance.distributed.codec_choice import asks_policy, plan_repeated_choice
from dance.distributed.direct import Direct
from dance.distributed.execution import Execution, find_call_hierarchy
from dance.distributed.gloo.pair import plan_pair_sum
from dance.distributed.gloo.transport import Gloo
from dance.distributed.group import GroupState, get_group_and_state, get_state
from dance.distributed.hierarchy import GroupLike, process_group
from dance.distributed.pieces import divide_in_any_mode, find_headroom
from dance.distributed.profiling import is_profiling
from dance.distributed.request import CallId, Request, make_bundle
from dance.distributed.timeouts import add_likely_causes
from dance.errors import DanceError, PeerError
from dance.plan import direct_nbytes

if TYPE_CHECKING:
    from dance.distributed.codec_choice import RepeatedChoice

_MAX_REPEATS = 1024  # of a group
_RING_DTYPES = (torch.float32, torch.bfloat16)  # between near ranks, `Direct` only passes these on to gloo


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
    if (
        not request.compressible
        or not _is_plain(tensor, group)
        or find_call_hierarchy(request, group) is not None
    ):
        return
    state = get_state(process_group(group))
    if not state.has_gloo:
        return
    if len(state.repeats) >= _MAX_REPEATS:
        state.repeats.clear()
    key = (arguments, tensor.numel(), tensor.dtype)
    if asks_policy(request, state):
        if chooser := plan_repeated_choice(request, state):
            state.repeats[key] = _ChosenRepeat(_make_template(request, None), chooser)
    elif isinstance(bundle.codec, str | Codec | None):
        # Constructing an `Execution` decides, but sends nothing.
        state.repeats[key] = _Repeat(Execution(_make_template(request, bundle.codec), state))


def _make_template(request: Request, codec: str | Codec | None) -> Request:
    """Returns ``request`` with ``codec``, and with a placeholder that takes no memory for its tensor."""
    tensor = request.first_tensor
    vector = make_placeholder(tensor.numel(), tensor.dtype, tensor.device)
    return replace(request, inputs=[make_bundle(vector, codec, request.inputs[0].keys[0])])


def _is_plain(tensor: torch.Tensor, group: GroupLike) -> bool:
    """Returns whether a transport can work on ``tensor`` in place, and ``group`` is a process group."""
    if type(tensor) is not torch.Tensor or not (group is None or isinstance(group, dist.ProcessGroup)):
        return False
    is_dense = tensor.is_cpu and tensor.layout is torch.strided and tensor.is_contiguous()
    return is_dense and not (tensor.requires_grad or tensor.is_neg())


class _ChosenRepeat:
    """A `_Repeat` of ``request`` for each codec that a policy has chosen."""

    def __init__(self, request: Request, chooser: RepeatedChoice) -> None:
        self._request = request
        self._chooser = chooser
        self._repeats: dict[Codec, _Repeat] = {}

    def run(self, vector: torch.Tensor, group: dist.ProcessGroup, state: GroupState) -> None:
        chooser = self._chooser
        choice = chooser.choose()
        chosen = self._repeats.get(choice.codec) or self._prepare(choice.codec, state)
        try:
            stats = chosen.run(vector, group, state, must_measure=chooser.must_measure)
        except DanceError:
            with suppress(PeerError):  # the call's own error says more
                choice.sync_policy_stats(group, state)  # other ranks may have no error
            raise
        chooser.report(choice, stats)
        if chooser.must_measure:  # true of every call after which an exchange is due
            choice.sync_policy_stats(group, state)

    def _prepare(self, codec: Codec, state: GroupState) -> _Repeat:
        execution = Execution(_make_template(self._request, codec), state)
        if execution.is_direct:
            execution.stats.reason = "policy"
        self._repeats[codec] = _Repeat(execution)
        return self._repeats[codec]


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
        self._takes_ring = (
            self._is_direct and buffer.values.dtype in _RING_DTYPES and not self._wire.is_distant
        )

    def run(
        self, vector: torch.Tensor, group: dist.ProcessGroup, state: GroupState, *, must_measure: bool = False
    ) -> CallStats:
        if self._is_direct:
            return self._run_direct(vector, group, state)
        stats = CallStats(**self._stats)
        self._run_encoded(EncodeBuffer(self._codec, vector), stats, state, must_measure)
        return stats

    def _run_encoded(
        self, buffer: EncodeBuffer, stats: CallStats, state: GroupState, must_measure: bool
    ) -> None:
        call = state.next_call(self._request, self._keys)  # the identity by which the ranks match this call
        # These four determine the random numbers of a stochastic codec.
        buffer.key = self._keys[0] or ""
        buffer.seed = self._request.seed or 0
        buffer.step = call.number
        buffer.rank = state.rank
        errors: list[BaseException] = []
        state.worker.run(partial(self._send, call, buffer, stats, must_measure, errors))
        state.totals.add(stats, failed=bool(errors))
        if errors:
            raise errors.pop()

    def _run_direct(self, x: torch.Tensor, group: dist.ProcessGroup, state: GroupState) -> CallStats:
        start_s = time.monotonic()
        try:
            stats = self._run_ring(x, group) if self._takes_ring else self._run_transport(x, group)
        except BaseException as error:
            add_likely_causes(error)
            raise
        # If this call overlapped the previous one, the timer divides their time by their bytes.
        stats.seconds = state.direct_timer.duration_s(start_s, time.monotonic(), stats.raw_bytes)
        state.totals.add(stats, failed=False)
        return stats

    def _run_transport(self, x: torch.Tensor, group: dist.ProcessGroup) -> CallStats:
        transport = Direct(group, CallStats(**self._stats), x.device)
        transport.run(self._request, [EncodeBuffer(self._codec, x)], x).wait()
        divide_in_any_mode(x, transport.divisor)
        return transport.stats

    def _run_ring(self, x: torch.Tensor, group: dist.ProcessGroup) -> CallStats:
        """Does what `Direct` does, without its checks and those of `dist.all_reduce`."""
        divisor = self._wire.world if self._request.mean else 1
        headroom = find_headroom(divisor)
        divide_in_any_mode(x, headroom)
        with bypass():
            work = group.allreduce([x])
        stats = CallStats(**self._stats)  # while the messages are in flight
        stats.raw_bytes = direct_nbytes("all_reduce", x.nbytes, self._wire.world)
        stats.bytes_sent = stats.raw_bytes
        stats.bytes_received = stats.raw_bytes
        work.wait()
        divide_in_any_mode(x, divisor / headroom)
        return stats

    def _send(
        self,
        call: CallId,
        buffer: EncodeBuffer,
        stats: CallStats,
        must_measure: bool,
        errors: list[BaseException],
    ) -> None:
        """Runs the all-reduce. An error goes into ``errors``, as this may run on the group's thread."""
        start_s = time.monotonic()
        try:
            if must_measure or self._pair_sum is None or not self._pair_sum.run(call, buffer, stats):
                transport = Gloo(self._wire, call, stats, must_measure=must_measure)
                transport.run(self._request, [buffer], buffer.values)
        except BaseException as error:
            errors.append(error)
        stats.seconds = time.monotonic() - start_s
