"""`Gloo`: executes a request in packets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future

import torch
import torch.distributed as dist

from dance.distributed.buffers import EncodeBuffer
from dance.distributed.gloo.all_reduce import AllReduce
from dance.distributed.gloo.call import WireCall
from dance.distributed.gloo.gather import Gather, SendPlan
from dance.distributed.gloo.wire import Wire
from dance.distributed.group import group_and_state
from dance.distributed.request import CallId, Request
from dance.distributed.transport import Transport, places_of
from dance.distributed.work import CallStats


class Gloo(Transport):
    """Sends and receives packets, and returns when all have arrived. It holds no reference to the group.

    ``meters``: whether the call must measure its time on the wire, even if it repeats an earlier one.
    """

    def __init__(self, wire: Wire, call: CallId, stats: CallStats, *, meters: bool = False) -> None:
        self._wire, self._call, self.stats, self._meters = wire, call, stats, meters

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
        eager = request.op is not None and self._wire.is_distant
        call_id = _with_sizes(self._call, request, buffers) if eager else self._call
        call = WireCall(self._wire, call_id, self.stats, request.nonfinite, meters=self._meters, eager=eager)
        if request.op is not None:
            AllReduce(call, request, buffers, None if request.outputs is None else out).run()
            return
        buffer, places = buffers[0], places_of(request, out, call.world)
        whole = 0, len(buffer.values)
        own = places.pop(call.rank, None)
        match request.collective:
            case "all_gather" | "broadcast":
                plans = [] if own is None else [SendPlan(span=whole, targets=call.peers)]
                Gather(call=call, buffer=buffer, plans=plans, places=places, own=own).run()
            case "all_to_all":
                plans = [SendPlan(span=request.given[rank], targets=[rank]) for rank in call.peers]
                Gather(call=call, buffer=buffer, plans=plans, places=places, encode_first=True).run()
                assert own is not None
                own.copy_(buffer.values[slice(*request.given[call.rank])])
            case "neighbor_exchange":
                plans = [SendPlan(span=whole, targets=[*request.given])] if request.given else []
                Gather(call=call, buffer=buffer, plans=plans, places=places, empty_headers=False).run()

    def gather_number(self, own: int) -> list[int]:
        call = WireCall(self._wire, self._call, self.stats, "zero")
        call.run(lambda: call.start(lambda message: None, [], own), ())
        waits_s = call.number_waits_s
        self.stats.late_s += sum(waits_s.values())
        self.stats.late_rank = max(waits_s, key=waits_s.__getitem__, default=None)
        return [call.numbers.get(rank, own) for rank in range(call.world)]


def _with_sizes(call: CallId, request: Request, buffers: Sequence[EncodeBuffer]) -> CallId:
    """Adds all that the sizes of its messages depend on to the identity of a reduction."""
    sizes: list[object] = [request.two_hops, request.star, request.window_nbytes]
    for buffer in buffers:
        numel = buffer.values.numel()
        payload_nbytes = buffer.codec.layout(numel, buffer.dtype)[1]
        sizes.append((buffer.codec.name, numel, payload_nbytes))
    return call._replace(keys=(*call.keys, repr(sizes)))
