"""`Transport`: the interface of everything that moves the data of a collective between ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.distributed.devices.streams import Stopwatch
from dance.distributed.engine.buffers import EncodeBuffer, ScatteredBuffer
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.request import Request
from dance.distributed.work import Pending

# One of torch's own collectives, and the tensor that it changes.
type PlainCall = "tuple[Callable[..., Any], torch.Tensor]"
type Observer = "Callable[[partial[Any], Sequence[torch.Tensor]], None]"


class Transport:
    """Executes one call among the ranks of a group. `Route` selects the subclass.

    Attributes:
        stats: The statistics of the call, to which the transport adds its bytes and times.
        encodes: Whether buffers are encoded. Otherwise their values are sent as they are.
        works_in_spans: Whether it touches inputs and outputs a span at a time, in bounded memory.
        stopwatch: Times the stages of a call that is enqueued. None if the call waits for its messages.
        divisor: By this the caller must divide the result, after the handle of `run` has completed.
    """

    stats: CallStats
    encodes = True
    works_in_spans = False
    divisor = 1.0
    stopwatch: Stopwatch | None = None

    @property
    def is_enqueued(self) -> bool:
        """Whether the call is only enqueued on a device, so that the host cannot read its results."""
        return self.stopwatch is not None

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> Pending | None:
        """Executes ``request`` on ``buffers``, which hold its inputs.

        An all-reduce leaves its results in the buffers, other collectives in the vector ``out``. Returns
        None, or a handle whose ``wait`` completes the call.
        """
        raise NotImplementedError

    def with_group(self, group: dist.ProcessGroup) -> Transport:
        """Returns the transport of the same call, with the same statistics, in another group."""
        raise NotImplementedError

    def run_plain(self, group: dist.ProcessGroup, calls: Sequence[PlainCall]) -> None:
        """Executes torch's own collectives in ``group`` as a part of this call."""
        with bypass():  # so that `compress_all` does not intercept these calls
            works = [start(tensor, group=group, async_op=True) for start, tensor in calls]
        for work in works:
            work.wait()

    def gather_number(self, number: int, /) -> list[int]:
        """Returns a number below 2^63 from each rank, in order; only for calls that are not enqueued."""
        raise NotImplementedError

    def observe(self, observer: Observer) -> None:
        """Tells ``observer`` each of torch's collectives that an enqueued call makes, with its tensors."""
        raise NotImplementedError

    def collect_error_flags(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor | None:
        """Ends an enqueued call. Returns two flags on the device: whether the input of any rank was not
        finite, and whether the ranks made different calls. None if the transport does not check.
        """
        return None


def make_output(request: Request, buffer: EncodeBuffer, out: torch.Tensor) -> EncodeBuffer | None:
    """Returns the buffer that takes the results; None if they replace the input ``buffer``.

    A *streamed* input is not one vector in memory. Then ``out`` is not either, and a `ScatteredBuffer`
    writes to the request's outputs directly.
    """
    if request.outputs is None:
        return None
    if buffer.is_streamed:
        return ScatteredBuffer(buffer.codec, request.outputs)
    return EncodeBuffer(buffer.codec, out)
