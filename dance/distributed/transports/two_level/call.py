"""`TwoLevelCall`: one collective in two levels, at one rank."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import zip_longest

import torch
import torch.distributed as dist

from dance.codecs import Fp16, Uncompressed
from dance.distributed.engine.buffers import EXACT, EncodeBuffer
from dance.distributed.engine.overflow import OVERFLOW_NOTE
from dance.distributed.engine.pieces import divide_in_any_mode, divided, find_headroom
from dance.distributed.engine.request import Request
from dance.distributed.engine.temporaries import convert, new_temporary
from dance.distributed.transports.headroom import divide_codec
from dance.distributed.transports.hierarchy import Hierarchy
from dance.distributed.transports.transport import Transport
from dance.distributed.transports.two_level.shares import make_share, select_spans, store_share_state
from dance.distributed.transports.two_level.site import EndedTogetherError, SiteCall
from dance.errors import NonFiniteError, PeerError
from dance.plan import Span, shards

Tensors = Sequence[torch.Tensor]
SpansByLane = Sequence[Sequence[Span]]  # for each lane, the spans of one vector that it carries


@dataclass
class TwoLevelCall:
    """One collective at one rank, on ``vectors``; ``buffers`` encode them, unless ``inner`` is direct.

    The sums of a mean are divided by a *headroom*, so that they cannot overflow.
    """

    levels: Hierarchy
    request: Request
    inner: Transport
    vectors: Tensors
    buffers: Sequence[EncodeBuffer] = ()
    site: SiteCall = field(init=False)

    def __post_init__(self) -> None:
        is_on_host = self.vectors[0].is_cpu and not self.inner.is_enqueued
        self.site = SiteCall(self.levels, self.request, self.inner, is_on_host=is_on_host)

    @property
    def _reads_packets(self) -> bool:
        """Whether the host sees the packets, and so knows at once if one is not finite."""
        return self.inner.encodes and not self.inner.is_enqueued

    @property
    def _averages_on_lanes(self) -> bool:
        """Whether the lanes take means, and not sums: tiny float16 would not survive more headroom."""
        if self.buffers:
            codecs = {type(buffer.codec) for buffer in self.buffers} - {Uncompressed}
            gathers = any(buffer.gathers for buffer in self.buffers)
            return self.request.mean and codecs == {Fp16} and not gathers
        return self.request.mean and self.vectors[0].dtype == torch.float16

    def _find_headroom(self, buffer: EncodeBuffer | None) -> int:
        if not self.request.mean or (buffer is not None and buffer.gathers):
            return 1
        return find_headroom(self.levels.num_lanes if self._averages_on_lanes else self.levels.world)

    def _complete_mean(self, total: torch.Tensor, buffer: EncodeBuffer | None) -> None:
        if self.request.mean:
            lane_divisor = len(self.levels.sites) if self._averages_on_lanes else 1
            divide_in_any_mode(total, self.levels.world / (lane_divisor * self._find_headroom(buffer)))

    def run(self, out: torch.Tensor) -> None:
        """Executes the call. Errors on any lane are raised at all ranks of the site."""
        name = self.request.collective
        levels = self.levels
        if levels.in_call:
            raise PeerError(f"{name}: an earlier call was interrupted within this site; restart all ranks")
        levels.in_call = True  # stays set after an error that the other ranks of the site may not share
        is_inference = any(tensor.is_inference() for tensor in (*self.vectors, out))
        try:
            with torch.inference_mode(is_inference):
                self.site.check_same_call(self.vectors)
                self._run_collective(out)
        except EndedTogetherError as ended:
            levels.in_call = False
            raise ended.error from ended.error.__cause__
        levels.in_call = False
        if self._reads_packets:
            self.inner.stats.nonfinite = self.site.nonfinite
            if self.site.nonfinite and self.request.nonfinite == "raise":
                raise NonFiniteError(
                    f"{name}: the input of some rank is NaN or infinite; its blocks counted as zero for its "
                    "whole site; fix the input or pass nonfinite='zero'"
                    + (OVERFLOW_NOTE if "fp16" in self.inner.stats.codec else "")
                )

    def _run_collective(self, out: torch.Tensor) -> None:
        match self.request.collective:
            case "all_reduce":
                self._all_reduce()
            case "reduce_scatter":
                self._reduce_scatter(out)
            case "all_gather":
                self._all_gather(out)
            case "broadcast":
                self._broadcast(out)
            case collective:
                raise NotImplementedError(f"{collective} does not run in two levels")

    def _all_reduce(self) -> None:
        spans_by_vector = self.lane_spans()
        one_span_per_lane = [[[span] for span in spans] for spans in spans_by_vector]
        totals = self._reduce(one_span_per_lane, out_numel=None)
        self.site.finish(totals, spans_by_vector)
        for vector, buffer, total in zip_longest(self.vectors, self.buffers, totals):
            self._complete_mean(total, buffer)
            vector.copy_(total)

    def lane_spans(self) -> list[Sequence[Span]]:
        """Returns for each vector of an all-reduce the share of each lane."""
        num_lanes = self.levels.num_lanes
        spans_by_vector: list[Sequence[Span]] = [shards(len(vector), num_lanes) for vector in self.vectors]
        for index, buffer in enumerate(self.buffers):
            # Such a buffer collects the whole vector of each site instead of a sum, so it cannot be divided.
            # The lanes take turns to carry these buffers.
            if buffer.gathers:
                spans = [(0, 0)] * num_lanes
                spans[index % num_lanes] = (0, len(buffer.values))
                spans_by_vector[index] = spans
        return spans_by_vector

    def _reduce_scatter(self, out: torch.Tensor) -> None:
        """Lane j reduces the parts of the j-th ranks of all sites, with zeros for sites that have none."""
        levels = self.levels
        numel = len(out)
        spans_by_lane = []
        for lane in range(levels.num_lanes):
            # The span of rank ``world`` lies beyond the input, where `select_spans` reads zeros.
            receivers = [site[lane] if lane < len(site) else levels.world for site in levels.sites]
            spans_by_lane.append([(rank * numel, (rank + 1) * numel) for rank in receivers])
        [total] = self._reduce([spans_by_lane], out_numel=numel)
        self.site.finish(vectors=(), spans=())  # only shares the errors
        self._complete_mean(total, self.buffers[0] if self.buffers else None)
        out.copy_(total)

    def _all_gather(self, out: torch.Tensor) -> None:
        """Every rank encodes its own input; on other lanes than its own it sends zeros."""
        levels = self.levels
        numel = len(self.vectors[0])
        shape = torch.Size([levels.num_lanes, len(levels.sites), numel])
        gathered = new_temporary(shape.numel(), out.dtype, out.device).view(shape)
        for lane in levels.lanes:
            vector = self.vectors[0]
            buffers = self.buffers
            if lane != levels.index:
                vector = torch.zeros_like(vector)
                buffers = [replace(buffer, values=vector, residual=None) for buffer in buffers]
            self._run_on_lane(lane, vector, buffers, gathered[lane].view(-1))

        lane_numel = gathered[0].numel()
        spans = [(lane * lane_numel, (lane + 1) * lane_numel) for lane in range(levels.num_lanes)]
        self.site.finish([gathered.view(-1)], [spans])
        for site, ranks in enumerate(levels.sites):
            for lane, rank in enumerate(ranks):
                out[rank * numel : (rank + 1) * numel] = gathered[lane, site]

    def _broadcast(self, out: torch.Tensor) -> None:
        """The source encodes everything, for its own lane."""
        assert self.request.source is not None
        _, lane = self.levels.locate_rank(self.request.source)
        if lane in self.levels.lanes:
            self._run_on_lane(lane, self.vectors[0], self.buffers, out)
        spans = [(0, 0)] * self.levels.num_lanes
        spans[lane] = (0, len(out))
        self.site.finish([out], [spans])

    def _reduce(self, spans: Sequence[SpansByLane], out_numel: int | None) -> Tensors:
        """Adds up each vector within the site, then its ``spans`` of each lane between the sites.

        Returns the sums, complete in the spans of this rank's lanes. With ``out_numel`` the lanes
        reduce-scatter, and the result is that of this rank.
        """
        totals = []
        for vector, buffer, spans_by_lane in zip_longest(self.vectors, self.buffers, spans):
            totals.append(self._sum_over_site(vector, buffer, spans_by_lane, in_place=out_numel is None))

        results = totals
        for lane in self.levels.lanes:
            lane_out = self._reduce_on_lane(lane, totals, spans, out_numel)
            if out_numel is not None and lane == self.levels.index:
                results = [lane_out]

        if self._reads_packets and not self.site.errors:
            for buffer in self.buffers:
                if buffer.residual is not None:
                    # After an outlier step, restore the earlier residual so that the outlier is not sent on.
                    buffer.residual.drop_spike(buffer.codec)
        return results

    def _reduce_on_lane(
        self, lane: int, totals: Tensors, spans: Sequence[SpansByLane], out_numel: int | None
    ) -> torch.Tensor:
        """Reduces the lane's part of this site's ``totals`` between the sites, and returns its output."""
        parts = [select_spans(total, spans[index][lane]) for index, total in enumerate(totals)]
        out = parts[0]
        if out_numel is not None:
            out = new_temporary(out_numel, out.dtype, out.device)
        if all(len(part) == 0 for part in parts):
            return out

        shares = {}
        for index, buffer in enumerate(self.buffers):
            if len(parts[index]) > 0:
                shares[index] = make_share(buffer, parts[index], spans[index][lane], lane)
                shares[index].codec = divide_codec(buffer.codec, self._find_headroom(buffer))
        # A buffer may send something else in place of its share, such as low-rank factors of it.
        send_buffers = [share.whole.with_source(share) for share in shares.values()]
        with ExitStack() as stack:
            for share in shares.values():
                stack.enter_context(divided(share.list_state(), self._find_headroom(share.whole)))
            self._run_on_lane(lane, parts[0], send_buffers, out)
        for index, share in shares.items():
            store_share_state(share, spans[index][lane])
        return out

    def _sum_over_site(
        self, vector: torch.Tensor, buffer: EncodeBuffer | None, spans: SpansByLane, *, in_place: bool
    ) -> torch.Tensor:
        """Returns the sum over the site, with the residuals of other ranks' lanes; it is rounded once."""
        is_half = vector.dtype in (torch.float16, torch.bfloat16)
        total = convert(vector, torch.float32 if is_half else vector.dtype, copy=not in_place)
        if buffer is not None:
            self._hand_over_residuals(buffer, total, spans)
        divide_in_any_mode(total, self._find_headroom(buffer))
        self.site.add_up(total)
        if self.buffers and self.request.mean and vector.dtype == torch.float16:
            return total  # after that division, float16 would lose tiny values
        return convert(total, vector.dtype)

    def _hand_over_residuals(self, buffer: EncodeBuffer, total: torch.Tensor, spans: SpansByLane) -> None:
        """Passes this rank's residuals in lanes that it does not serve to the ranks that serve them."""
        foreign_spans: list[Span] = []
        for lane, lane_spans in enumerate(spans):
            if lane not in self.levels.lanes:
                foreign_spans.extend(lane_spans)

        if buffer.residual is not None and buffer.residual.momentum:
            # In the total they would count as new input, and gain momentum again.
            for state in (buffer.residual.values, buffer.residual.velocity):
                self.site.add_up(state)
                for start, stop in foreign_spans:
                    state[start:stop] = 0.0
            return

        residual = buffer.get_residual((0, len(total)))
        if residual is not None:
            for start, stop in foreign_spans:
                total[start:stop] += residual[start:stop]
                residual[start:stop] = 0.0

    def _run_on_lane(
        self, lane: int, vector: torch.Tensor, buffers: Sequence[EncodeBuffer], out: torch.Tensor
    ) -> None:
        """Executes the collective between the ranks of one lane, where a site is one rank.

        `SiteCall.finish` raises its error, so that other lanes and the site do not wait.
        """
        source_site = None
        if self.request.source is not None:
            source_site, _ = self.levels.locate_rank(self.request.source)
        # The division for a mean and the error for non-finite inputs follow after all lanes have run.
        op = dist.ReduceOp.SUM if self.request.mean and not self._averages_on_lanes else self.request.op
        request = replace(self.request, op=op, source=source_site, nonfinite="zero")
        try:
            transport = self.inner.with_group(self.levels.lanes[lane])
            inputs = buffers or [EncodeBuffer(EXACT, vector)]  # a direct call has no buffers
            work = transport.run(request, inputs, out)
            if work is not None:
                work.wait()
                divide_in_any_mode(out, transport.divisor)
            if self._reads_packets and self.inner.stats.nonfinite:
                self.site.nonfinite = True
        except Exception as error:
            self.site.errors.append(error)
