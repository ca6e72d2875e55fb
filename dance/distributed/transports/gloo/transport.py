"""`Gloo`: executes a request in packets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial

import torch
import torch.distributed as dist

from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.group import get_state
from dance.distributed.engine.request import CallId, Request
from dance.distributed.transports.gloo.all_reduce import AllReduce
from dance.distributed.transports.gloo.call import WireCall
from dance.distributed.transports.gloo.gather import Gather
from dance.distributed.transports.gloo.wire import Wire
from dance.distributed.transports.transport import Transport, make_output
from dance.plan import CHUNK_NUMEL


class Gloo(Transport):
    """Sends and receives packets, and returns when all have arrived. It holds no reference to the group.

    With ``must_measure`` the call is timed on the wire, even if it repeats an earlier one.
    """

    works_in_spans = True  # it reads and writes one range of elements at a time, in bounded memory

    def __init__(self, wire: Wire, call: CallId, stats: CallStats, *, must_measure: bool = False) -> None:
        self._wire = wire
        self._call = call
        self.stats = stats
        self._must_measure = must_measure

    def with_group(self, group: dist.ProcessGroup) -> Gloo:
        return Gloo(get_state(group).wire, self._call, self.stats, must_measure=self._must_measure)

    def run_on_channel(self, body: Callable[[Transport], object]) -> Future[object]:
        """Calls ``body`` in another thread, with a transport that does not wait for earlier calls."""
        wire, worker = self._wire.channel(self._call.number)
        future: Future[object] = Future()

        def task() -> None:
            # Both wires use the same connections; `broken` says why those are unusable, or is None.
            wire.broken = wire.broken or self._wire.broken
            try:
                future.set_result(body(Gloo(wire, self._call, self.stats, must_measure=self._must_measure)))
            except BaseException as error:
                self._wire.broken = self._wire.broken or wire.broken
                future.set_exception(error)

        worker.submit(task)
        return future

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        self._wire.update_timeout(request.timeout_s)
        allows_eager = may_be_eager(self._wire, request, buffers)
        call_id = _with_sizes(self._call, request, buffers) if allows_eager else self._call
        call = WireCall(
            self._wire,
            call_id,
            self.stats,
            request.nonfinite,
            must_measure=self._must_measure,
            may_be_eager=allows_eager,
        )
        output = make_output(request, buffers[0], out)  # None if the results replace the input
        if request.op is None:  # data is only moved, not reduced
            Gather(call, request, buffers[0], output or buffers[0]).run()
        else:
            AllReduce(call, request, buffers, output).run()

    def gather_number(self, number: int) -> list[int]:
        """Exchanges ``number`` in headers without payloads, and records which rank came last."""
        call = WireCall(self._wire, self._call, self.stats, nonfinite="zero")
        send_headers = partial(call.start, accept=lambda message: None, targets=[], number=number)
        call.run(send_headers, buffers=())
        waits_s = call.receiver.number_waits_s
        self.stats.late_s += sum(waits_s.values())
        self.stats.late_rank = max(waits_s, key=waits_s.__getitem__, default=None)
        return [call.receiver.numbers.get(rank, number) for rank in range(self._wire.world)]


def may_be_eager(wire: Wire, request: Request, buffers: Sequence[EncodeBuffer]) -> bool:
    """Returns whether payloads may follow their headers at once. All ranks decide alike."""
    if request.op is None and request.collective != "all_gather":
        return False
    if wire.is_distant:
        return True
    numel = sum(buffer.values.numel() for buffer in buffers)
    if request.collective == "reduce_scatter" or (request.collective == "all_reduce" and wire.world > 2):
        numel //= wire.world  # a peer gets a shard
    # A single chunk is faster in a whole message. An empty payload would need both ends to be eager.
    is_large = numel > CHUNK_NUMEL and not request.window_nbytes
    return is_large and all(buffer.codec.fixed_size for buffer in buffers)


def _with_sizes(call: CallId, request: Request, buffers: Sequence[EncodeBuffer]) -> CallId:
    """Adds all that the sizes of its messages depend on to the identity of an eager call."""
    sizes: list[object] = [request.two_hops, request.star, request.window_nbytes]
    for buffer in buffers:
        numel = buffer.values.numel()
        _, payload_nbytes, _ = buffer.codec.layout(numel, buffer.dtype)
        sizes.append((buffer.codec.name, numel, payload_nbytes))
    return call._replace(keys=(*call.keys, repr(sizes)))
