"""`TwoLevel`: starts a call in two levels, at once or in the group's thread."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.distributed.engine.buffers import EXACT, EncodeBuffer
from dance.distributed.engine.request import Request, make_bundle
from dance.distributed.transports.hierarchy import Hierarchy
from dance.distributed.transports.sliced import SLICE_NUMEL
from dance.distributed.transports.transport import Observer, Transport
from dance.distributed.transports.two_level.call import TwoLevelCall
from dance.distributed.transports.two_level.shares import read_whole
from dance.distributed.work import Work, capture_exception


class TwoLevel(Transport):
    """Executes a call between the sites of ``levels``, with the transport ``inner`` along their lanes."""

    def __init__(self, levels: Hierarchy, inner: Transport) -> None:
        self.levels = levels
        self.inner = inner
        self.stats = inner.stats
        self.encodes = inner.encodes
        self.stopwatch = inner.stopwatch

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> Work | None:
        """Runs an encoded call at once. A direct one returns a handle, and on the CPU runs in a thread."""
        worker = self.levels.state.worker  # the group's thread; ``drain`` waits for its tasks
        vectors = [buffer.values for buffer in buffers]
        if self.encodes:
            if self.is_enqueued:
                worker.drain()  # a site runs one call at a time
            if any(buffer.is_streamed for buffer in buffers):
                for batch in _make_batches(buffers):
                    self._all_reduce_streamed(request, batch)
            else:
                TwoLevelCall(self.levels, request, self.inner, vectors, buffers).run(out)
            return None

        # A direct transport refers to its group, and the group's own thread must not keep that alive.
        site_transport = self.inner.with_group(self.levels.site_group)
        call = TwoLevelCall(self.levels, request, site_transport, vectors)
        run_call = partial(call.run, out)
        work = Work(self.stats, [out])
        if not (request.async_op and out.is_cpu):
            worker.drain()  # calls within a site are matched by their order
        if out.is_cpu:
            worker.submit(lambda: work.finish(capture_exception(run_call)))
        else:
            run_call()
            work.finish(None)
        return work

    def _all_reduce_streamed(self, request: Request, buffers: Sequence[EncodeBuffer]) -> None:
        """Reads ``buffers`` into memory, and reduces them there.

        Their encoding errors are divided equally among the ranks of the site, which so keep equal states.
        """
        loaded_buffers = [read_whole(buffer) for buffer in buffers]
        vectors = [loaded.values for loaded in loaded_buffers]
        call = TwoLevelCall(self.levels, request, self.inner, vectors, loaded_buffers)
        call.run(vectors[0])
        for loaded, lane_spans in zip(loaded_buffers, call.lane_spans(), strict=True):
            source = loaded.whole.get_source()
            span = (0, len(loaded.values))
            if loaded.errors is not None:
                call.site.finish([loaded.errors], [lane_spans])
                source.store_residual(span, loaded.errors / self.levels.size, sent=None)
            source.store(span, loaded.values)

    def with_group(self, group: dist.ProcessGroup) -> Transport:
        """Returns the transport of this call in ``group``, such as a lane, in which it has one level."""
        return self.inner.with_group(group)

    def gather_number(self, number: int) -> list[int]:
        numbers = torch.empty(self.levels.world, dtype=torch.int64, device="cpu")
        placeholder = numbers[:1]  # gives only the size of the input; the transport supplies the number
        request = Request(collective="all_gather", inputs=[make_bundle(placeholder, EXACT, key=None)])
        TwoLevelCall(self.levels, request, _NumberTransport(self.inner, number), [placeholder]).run(numbers)
        return numbers.tolist()

    def observe(self, observer: Observer) -> None:
        self.inner.observe(observer)

    def collect_error_flags(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor | None:
        return self.inner.collect_error_flags(buffers)


class _NumberTransport(Transport):
    """Wraps a transport, so that its all-gather sends just ``number``."""

    def __init__(self, inner: Transport, number: int) -> None:
        self._inner = inner
        self._number = number
        self.stats = inner.stats

    def with_group(self, group: dist.ProcessGroup) -> _NumberTransport:
        return _NumberTransport(self._inner.with_group(group), self._number)

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        out.copy_(out.new_tensor(self._inner.gather_number(self._number)))


def _make_batches(buffers: Sequence[EncodeBuffer]) -> Iterator[list[EncodeBuffer]]:
    """Yields the buffers in batches that bound the memory, and each of which takes a round trip."""
    batch = []
    numel = 0
    for buffer in buffers:
        batch.append(buffer)
        numel += len(buffer.get_source().values)
        if numel >= SLICE_NUMEL:
            yield batch
            batch = []
            numel = 0
    if batch:
        yield batch
