"""`Gloo`: executes a request in packets."""

from __future__ import annotations

from collections.abc import Sequence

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

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        call = WireCall(self._wire, self._call, self.stats, request.nonfinite, meters=self._meters)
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
        return [call.numbers.get(rank, own) for rank in range(call.world)]
