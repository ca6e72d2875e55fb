"""`Gloo`: executes a request in packets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future

import torch
import torch.distributed as dist

from dance.distributed.buffers import EncodeBuffer
from dance.distributed.gloo.all_reduce import AllReduce
from dance.distributed.gloo.call import WireCall
from dance.distributed.gloo.gather import Gather
from dance.distributed.gloo.wire import Wire
from dance.distributed.group import group_and_state
from dance.distributed.request import CallId, Request
from dance.distributed.transport import Transport, make_output
from dance.distributed.work import CallStats


class Gloo(Transport):
    """Sends and receives packets, and returns when all have arrived. It holds no reference to the group.

    ``meters``: whether the call must measure its time on the wire, even if it repeats an earlier one.
    """

    works_in_spans = True

    def __init__(self, wire: Wire, call: CallId, stats: CallStats, *, meters: bool = False) -> None:
        self._wire = wire
        self._call = call
        self.stats = stats
        self._meters = meters

    def over(self, group: dist.ProcessGroup) -> Gloo:
        return Gloo(group_and_state(group)[1].wire, self._call, self.stats, meters=self._meters)

    def run_on_channel(self, body: Callable[[Transport], object]) -> Future[object]:
        """Calls ``body`` in another thread, with a transport that does not wait for earlier calls."""
        wire, worker = self._wire.channel(self._call.number)
        future: Future[object] = Future()

        def task() -> None:
            wire.broken = wire.broken or self._wire.broken
            try:
                future.set_result(body(Gloo(wire, self._call, self.stats, meters=self._meters)))
            except BaseException as error:
                self._wire.broken = self._wire.broken or wire.broken
                future.set_exception(error)

        worker.submit(task)
        return future

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        self._wire.update_timeout(request.timeout_s)
        eager = request.op is not None and self._wire.is_distant
        call_id = _with_sizes(self._call, request, buffers) if eager else self._call
        call = WireCall(self._wire, call_id, self.stats, request.nonfinite, meters=self._meters, eager=eager)
        output = make_output(request, buffers[0], out)
        if request.op is None:
            Gather(call, request, buffers[0], output or buffers[0]).run()
        else:
            AllReduce(call, request, buffers, output).run()

    def gather_number(self, number: int) -> list[int]:
        call = WireCall(self._wire, self._call, self.stats, "zero")
        call.run(lambda: call.start(lambda message: None, [], number), ())
        waits_s = call.receiver.number_waits_s
        self.stats.late_s += sum(waits_s.values())
        self.stats.late_rank = max(waits_s, key=waits_s.__getitem__, default=None)
        return [call.receiver.numbers.get(rank, number) for rank in range(self._wire.world)]


def _with_sizes(call: CallId, request: Request, buffers: Sequence[EncodeBuffer]) -> CallId:
    """Adds all that the sizes of its messages depend on to the identity of a reduction."""
    sizes: list[object] = [request.two_hops, request.star, request.window_nbytes]
    for buffer in buffers:
        numel = buffer.values.numel()
        payload_nbytes = buffer.codec.layout(numel, buffer.dtype)[1]
        sizes.append((buffer.codec.name, numel, payload_nbytes))
    return call._replace(keys=(*call.keys, repr(sizes)))
