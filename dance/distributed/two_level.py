"""`TwoLevel` wraps a transport: torch's own collectives within each site, and that transport along the lanes.

A reduction adds up the tensors of a site. Each lane reduces one share of that sum between the sites, and its
ranks broadcast the result within their sites. So every element crosses the slow link once.

Residuals keep the shape and units that they have in one level, so that snapshots fit both. A rank keeps the
errors of its own shares. Any residual outside of them, left after a snapshot was loaded or tensors were
grouped differently, goes into the sum of the site.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest

import torch
import torch.distributed as dist

from dance.distributed.buffers import EXACT, EncodeBuffer
from dance.distributed.hierarchy import Hierarchy
from dance.distributed.request import Request
from dance.distributed.timeouts import lost
from dance.distributed.transport import PlainCall, Transport
from dance.distributed.work import Work, capture_exception
from dance.errors import NonFiniteError, PeerError
from dance.plan import Span, shards

Tensors = Sequence[torch.Tensor]


class TwoLevel(Transport):
    """Executes a call between the sites of ``levels``, with the transport ``inner`` along their lanes."""

    def __init__(self, levels: Hierarchy, inner: Transport) -> None:
        self.levels, self.inner = levels, inner
        self.stats, self.encodes, self.watch = inner.stats, inner.encodes, inner.watch

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> Work | None:
        worker, vectors = self.levels.state.worker, [each.values for each in buffers]
        if self.encodes:
            if self.watch is not None:
                worker.drain()  # a site runs one call at a time
            TwoLevelCall(self.levels, request, self.inner, vectors, buffers).run(out)
            return None
        # The group's thread must not hold the whole group, which a direct transport does.
        body = partial(
            TwoLevelCall(self.levels, request, self.inner.over(self.levels.within), vectors).run, out
        )
        work = Work(self.stats, [out])
        if not (request.async_op and out.is_cpu):
            worker.drain()  # calls within a site are matched by their order
        if out.is_cpu:
            worker.submit(lambda: work.finish(capture_exception(body)))
        else:
            body()
            work.finish(None)
        return work

    def findings(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor | None:
        return self.inner.findings(buffers)


@dataclass(kw_only=True)
class Share(EncodeBuffer):
    """One lane's share of the buffer ``whole``; ``errors`` is that part of the residual."""

    whole: EncodeBuffer
    errors: torch.Tensor | None

    def residual_of(self, span: Span) -> torch.Tensor | None:
        return None if self.errors is None else self.errors[span[0] : span[1]]


@dataclass
class TwoLevelCall:
    """One collective at one rank, on ``vectors``; ``buffers`` encode them, unless ``inner`` is direct."""

    levels: Hierarchy
    request: Request
    inner: Transport
    vectors: Tensors
    buffers: Sequence[EncodeBuffer] = ()
    _errors: list[Exception] = field(default_factory=list)
    _nonfinite: bool = False

    @property
    def _reads_packets(self) -> bool:
        """Whether the host sees the packets, and so knows at once if one is not finite."""
        return self.inner.encodes and self.inner.watch is None

    def run(self, out: torch.Tensor) -> None:
        """Executes the call. Errors on any lane are raised at all ranks of the site."""
        name, levels = self.request.collective, self.levels
        if levels.in_call:
            raise PeerError(f"{name}: an earlier call was interrupted within this site; restart all ranks")
        levels.in_call = True
        try:
            with torch.inference_mode(any(each.is_inference() for each in (*self.vectors, out))):
                self._check_same()
                getattr(self, f"_{name}")(out)
        except _EndedTogetherError as ended:
            levels.in_call = False
            raise ended.args[0] from ended.args[0].__cause__
        levels.in_call = False
        if self._reads_packets:
            self.inner.stats.nonfinite = self._nonfinite
            if self._nonfinite and self.request.nonfinite == "raise":
                raise NonFiniteError(
                    f"{name}: the input of some rank is NaN or infinite; its blocks counted as zero for its "
                    "whole site; fix the input or pass nonfinite='zero'"
                )

    def _all_reduce(self, out: torch.Tensor) -> None:
        spans = self.lane_spans()
        totals = self._reduce([[[span] for span in each] for each in spans], None)
        self.settle(totals, spans)
        for vector, total in zip(self.vectors, totals, strict=True):
            vector.copy_(total.div_(self.levels.world) if self.request.mean else total)

    def lane_spans(self) -> list[Sequence[Span]]:
        """Returns for each vector of an all-reduce the share of each lane."""
        count = self.levels.num_lanes
        spans: list[Sequence[Span]] = [shards(len(each), count) for each in self.vectors]
        for k, buffer in enumerate(self.buffers):
            if buffer.gathers:  # it cannot be divided, so lanes take turns
                spans[k] = [(0, len(buffer.values) * (lane == k % count)) for lane in range(count)]
        return spans

    def _reduce_scatter(self, out: torch.Tensor) -> None:
        """Lane j reduces the parts of the j-th ranks of all sites, with zeros for sites that have none."""
        numel, levels = len(out), self.levels
        parts = [
            [each[lane] if lane < len(each) else levels.world for each in levels.sites]
            for lane in range(levels.num_lanes)
        ]
        [total] = self._reduce([[[(k * numel, (k + 1) * numel) for k in each] for each in parts]], numel)
        self.settle((), ())
        out.copy_(total.div_(levels.world) if self.request.mean else total)

    def _all_gather(self, out: torch.Tensor) -> None:
        """Every rank encodes its own input; on other lanes than its own it sends zeros."""
        levels, numel = self.levels, len(self.vectors[0])
        rows = out.new_empty(levels.num_lanes, len(levels.sites), numel)
        for lane in levels.lanes:
            vectors, buffers = self.vectors, self.buffers
            if lane != levels.index:
                vectors = [torch.zeros_like(vectors[0])]
                buffers = [replace(each, values=vectors[0], residual=None) for each in buffers]
            self._cross(lane, vectors[0], buffers, rows[lane].view(-1))
        size = rows[0].numel()
        self.settle([rows.view(-1)], [[(k * size, (k + 1) * size) for k in range(len(rows))]])
        for site, ranks in enumerate(levels.sites):
            for lane, rank in enumerate(ranks):
                out[rank * numel : (rank + 1) * numel] = rows[lane, site]

    def _broadcast(self, out: torch.Tensor) -> None:
        """The source encodes everything, for its own lane."""
        assert self.request.source is not None
        _, lane = self.levels.place(self.request.source)
        if lane in self.levels.lanes:
            self._cross(lane, self.vectors[0], self.buffers, out)
        self.settle([out], [[(0, 0)] * lane + [(0, len(out))]])

    def _reduce(self, spans: Sequence[Sequence[Sequence[Span]]], out_numel: int | None) -> Tensors:
        """Adds up each vector within the site, then its ``spans`` of each lane between the sites.

        Returns the sums, complete in the spans of this rank's lanes. With ``out_numel`` the lanes
        reduce-scatter, and the result is that of this rank.
        """
        totals = [
            self._site_sum(vector, buffer, by_lane, in_place=out_numel is None)
            for vector, buffer, by_lane in zip_longest(self.vectors, self.buffers, spans)
        ]
        results = totals
        for lane in self.levels.lanes:
            taken = [_take(total, each[lane]) for total, each in zip(totals, spans, strict=True)]
            filled = [k for k, each in enumerate(taken) if len(each)]
            out = taken[0] if out_numel is None else taken[0].new_empty(out_numel)
            if out_numel is not None and lane == self.levels.index:
                results = [out]
            shares = {
                k: _share(self.buffers[k], taken[k], spans[k][lane], lane) for k in filled if self.buffers
            }
            if filled:
                self._cross(lane, taken[0], [self.buffers[k].sent_as(v) for k, v in shares.items()], out)
            for k, share in shares.items():
                _put_back(share, spans[k][lane])
        for buffer in self.buffers if self._reads_packets and not self._errors else ():
            if buffer.residual is not None:
                buffer.residual.drop_spike(buffer.codec)
        return results

    def _site_sum(
        self, x: torch.Tensor, buffer: EncodeBuffer | None, spans: Sequence[Sequence[Span]], *, in_place: bool
    ) -> torch.Tensor:
        """Returns the sum over the site, with the residuals of other ranks' lanes; it is rounded once."""
        is_half = x.dtype in (torch.float16, torch.bfloat16)
        total = x.to(torch.float32 if is_half else x.dtype, copy=not in_place)
        others = [slice(*span) for k, each in enumerate(spans) if k not in self.levels.lanes for span in each]
        if buffer is not None and buffer.residual is not None and buffer.residual.momentum:
            # In the sum they would count as new input, and gain momentum again.
            for state in (buffer.residual.values, buffer.residual.velocity):
                self._within([(dist.all_reduce, state)])
                for part in others:
                    state[part] = 0.0
        elif buffer is not None and (errors := buffer.residual_of((0, len(x)))) is not None:
            for part in others:
                total[part] += errors[part]
                errors[part] = 0.0
        self._within([(dist.all_reduce, total)])
        # The mean of float16 values is finite where their sum is not.
        return total if self.buffers and self.request.mean and x.dtype == torch.float16 else total.to(x.dtype)

    def _cross(self, lane: int, x: torch.Tensor, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        """Executes the collective between the ranks of one lane, where a site is one rank.

        `settle` raises its error, so that other lanes and the site do not wait.
        """
        request, levels = self.request, self.levels
        request = replace(
            request,
            op=dist.ReduceOp.SUM if request.mean else request.op,
            source=None if request.source is None else levels.place(request.source)[0],
            nonfinite="zero",
        )
        try:
            pending = self.inner.over(levels.lanes[lane]).run(
                request, buffers or [EncodeBuffer(EXACT, x)], out
            )
            if pending is not None:
                pending.wait()
            self._nonfinite |= self._reads_packets and bool(self.inner.stats.nonfinite)
        except Exception as error:
            self._errors.append(error)

    def _check_same(self) -> None:
        """Compares the calls within the site, because gloo aborts a process that receives too much."""
        request = self.request
        said = request.collective, request.mean, request.source, [(len(x), x.dtype) for x in self.vectors]
        digest = zlib.crc32(repr(said).encode())
        if self._most([digest, -digest], []) != [digest, -digest]:
            raise _EndedTogetherError(
                PeerError(
                    f"{request.collective}: ranks of this site differ in collective, operation, source, size "
                    "or dtype; do all ranks make the same calls in the same order?"
                )
            )

    def settle(self, vectors: Tensors, spans: Sequence[Sequence[Span]]) -> None:
        """Broadcasts the span of each lane of each vector within the site, and raises the lanes' errors."""
        broadcasts = [
            (partial(dist.broadcast, group_src=lane % self.levels.size), vector[start:stop].view(torch.uint8))
            for vector, each in zip(vectors, spans, strict=True)
            for lane, (start, stop) in enumerate(each)
            if stop > start
        ]
        rank = self.levels.sites[self.levels.site][self.levels.index]
        failed, nonfinite = self._most([rank if self._errors else -1, self._nonfinite], broadcasts)
        self._nonfinite = bool(nonfinite)
        if failed >= 0:
            text = (
                f"{self.request.collective}: rank {failed} of this site failed between sites; see its error"
            )
            raise _EndedTogetherError(self._errors.pop(0) if self._errors else PeerError(text))

    def _most(self, values: list[int], beside: Sequence[PlainCall]) -> list[int]:
        """Returns the maxima over the site; over NCCL, where reading would block, just ``values``."""
        most = torch.tensor(values, dtype=torch.int64, device="cpu")
        if self.vectors[0].is_cpu and self.inner.watch is None:
            beside = [*beside, (partial(dist.all_reduce, op=dist.ReduceOp.MAX), most)]
        self._within(beside)
        return most.tolist()

    def _within(self, calls: Sequence[PlainCall]) -> None:
        """Executes collectives of torch within the site."""
        try:
            self.inner.run_plain(self.levels.within, calls)
        except RuntimeError as error:
            raise PeerError(lost(f"{self.request.collective} within the site", error)) from error


class _EndedTogetherError(Exception):
    """Carries an error that ends a call at all ranks of a site, whose group thus stays usable."""


def _take(vector: torch.Tensor, spans: Sequence[Span]) -> torch.Tensor:
    """Returns one span as a view, several as a copy; one beyond the end of ``vector`` is zeros."""
    if len(spans) == 1:
        return vector[slice(*spans[0])]
    return torch.cat([vector[a:b] if b <= len(vector) else vector.new_zeros(b - a) for a, b in spans])


def _share(whole: EncodeBuffer, values: torch.Tensor, spans: Sequence[Span], lane: int) -> Share:
    residual = None if whole.residual is None else whole.residual.part(partial(_take, spans=spans))
    errors = whole.residual_of(spans[0]) if residual is None else residual.values
    key = f"{whole.key} lane {lane}"
    return Share(
        whole.codec, values, residual, key, whole.seed, whole.step, whole.rank, whole=whole, errors=errors
    )


def _put_back(share: Share, spans: Sequence[Span]) -> None:
    """Copies the residuals and the non-finite index of an encoded share back to the whole buffer."""
    whole = share.whole
    whole.nonfinite_at = max(whole.nonfinite_at, share.nonfinite_at)
    if len(spans) > 1 and share.residual is not None and whole.residual is not None:
        for name in ("values", "velocity") if whole.residual.momentum else ("values",):
            vector = getattr(whole.residual, name)
            for (start, stop), part in zip(
                spans, getattr(share.residual, name).chunk(len(spans)), strict=True
            ):
                if stop <= len(vector):
                    vector[start:stop] = part
