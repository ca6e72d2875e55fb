"""`TwoLevel` wraps a transport: uncompressed collectives within a site, and that transport along the lanes.

A reduction adds up the tensors of a site. Each lane reduces one share of that sum between the sites, and its
ranks broadcast the result within their sites. So every element crosses the slow link once.

This rank is number ``levels.index`` of the ``levels.size`` ranks of its site, and that is its own lane. A
site with fewer ranks than lanes deals the lanes out in turn; ``levels.lanes`` maps those that this rank
serves to their process groups.

Residuals keep the shape and units that they have in one level, so that snapshots fit both. A rank keeps the
errors of its own shares. Any residual outside of them, left after a snapshot was loaded or tensors were
grouped differently, goes into the sum of the site.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest

import torch
import torch.distributed as dist

from dance.codecs import Fp16, Uncompressed
from dance.distributed.engine.buffers import EXACT, EncodeBuffer
from dance.distributed.engine.overflow import OVERFLOW_NOTE
from dance.distributed.engine.pieces import divide_in_any_mode, divided, find_headroom
from dance.distributed.engine.request import Request, make_bundle
from dance.distributed.engine.temporaries import concatenate, convert, new_temporary
from dance.distributed.groups.lifetime import interrupt
from dance.distributed.groups.settings_check import has_gloo
from dance.distributed.groups.timeouts import LostPeerError, describe_failure
from dance.distributed.groups.torch_internals import is_registered
from dance.distributed.transports.gloo.broadcasts import broadcast_parts
from dance.distributed.transports.headroom import divide_codec
from dance.distributed.transports.hierarchy import Hierarchy
from dance.distributed.transports.sliced import SLICE_NUMEL
from dance.distributed.transports.transport import Observer, PlainCall, Transport
from dance.distributed.work import Work, capture_exception
from dance.errors import NonFiniteError, PeerError
from dance.plan import Span, shards

Tensors = Sequence[torch.Tensor]
SpansByLane = Sequence[Sequence[Span]]  # for each lane, the spans of one vector that it carries

_NO_RANK = -1
_LONG_NBYTES = 1 << 20  # a fast link takes a shorter message at once, so that a rank hardly dies within it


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
        loaded_buffers = [_read_whole(buffer) for buffer in buffers]
        vectors = [loaded.values for loaded in loaded_buffers]
        call = TwoLevelCall(self.levels, request, self.inner, vectors, loaded_buffers)
        call.run(vectors[0])
        for loaded, lane_spans in zip(loaded_buffers, call.lane_spans(), strict=True):
            source = loaded.whole.get_source()
            span = (0, len(loaded.values))
            if loaded.errors is not None:
                call.finish_within_site([loaded.errors], [lane_spans])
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


@dataclass(kw_only=True)
class Share(EncodeBuffer):
    """A part of the buffer ``whole`` in memory, such as a lane's share; ``errors`` is its residual."""

    whole: EncodeBuffer
    errors: torch.Tensor | None

    def get_residual(self, span: Span) -> torch.Tensor | None:
        return None if self.errors is None else self.errors[span[0] : span[1]]

    def with_source(self, share: EncodeBuffer) -> EncodeBuffer:
        return self.whole.with_source(share)

    def list_state(self) -> list[torch.Tensor | None]:
        """Returns the vectors of the error feedback."""
        if self.residual is not None and self.residual.momentum:
            return [self.errors, self.residual.velocity]
        return [self.errors]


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
    _errors: list[Exception] = field(default_factory=list)
    _nonfinite: bool = False

    @property
    def _reads_packets(self) -> bool:
        """Whether the host sees the packets, and so knows at once if one is not finite."""
        return self.inner.encodes and not self.inner.is_enqueued

    @property
    def _is_on_host(self) -> bool:
        """Whether gloo moves the vectors within the site."""
        return self.vectors[0].is_cpu and not self.inner.is_enqueued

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
                self._check_same_call()
                self._run_collective(out)
        except _EndedTogetherError as ended:
            levels.in_call = False
            raise ended.error from ended.error.__cause__
        levels.in_call = False
        if self._reads_packets:
            self.inner.stats.nonfinite = self._nonfinite
            if self._nonfinite and self.request.nonfinite == "raise":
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
        self.finish_within_site(totals, spans_by_vector)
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
            # The span of rank ``world`` lies beyond the input, where `_select_spans` reads zeros.
            receivers = [site[lane] if lane < len(site) else levels.world for site in levels.sites]
            spans_by_lane.append([(rank * numel, (rank + 1) * numel) for rank in receivers])
        [total] = self._reduce([spans_by_lane], out_numel=numel)
        self.finish_within_site(vectors=(), spans=())  # only shares the errors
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
        self.finish_within_site([gathered.view(-1)], [spans])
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
        self.finish_within_site([out], [spans])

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

        if self._reads_packets and not self._errors:
            for buffer in self.buffers:
                if buffer.residual is not None:
                    # After an outlier step, restore the earlier residual so that the outlier is not sent on.
                    buffer.residual.drop_spike(buffer.codec)
        return results

    def _reduce_on_lane(
        self, lane: int, totals: Tensors, spans: Sequence[SpansByLane], out_numel: int | None
    ) -> torch.Tensor:
        """Reduces the lane's part of this site's ``totals`` between the sites, and returns its output."""
        parts = [_select_spans(total, spans[index][lane]) for index, total in enumerate(totals)]
        out = parts[0]
        if out_numel is not None:
            out = new_temporary(out_numel, out.dtype, out.device)
        if all(len(part) == 0 for part in parts):
            return out

        shares = {}
        for index, buffer in enumerate(self.buffers):
            if len(parts[index]) > 0:
                shares[index] = _make_share(buffer, parts[index], spans[index][lane], lane)
                shares[index].codec = divide_codec(buffer.codec, self._find_headroom(buffer))
        # A buffer may send something else in place of its share, such as low-rank factors of it.
        send_buffers = [share.whole.with_source(share) for share in shares.values()]
        with ExitStack() as stack:
            for share in shares.values():
                stack.enter_context(divided(share.list_state(), self._find_headroom(share.whole)))
            self._run_on_lane(lane, parts[0], send_buffers, out)
        for index, share in shares.items():
            _store_share_state(share, spans[index][lane])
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
        self._run_within_site([(dist.all_reduce, total)])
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
                self._run_within_site([(dist.all_reduce, state)])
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

        `finish_within_site` raises its error, so that other lanes and the site do not wait.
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
                self._nonfinite = True
        except Exception as error:
            self._errors.append(error)

    def _check_same_call(self) -> None:
        """Compares the calls within the site, because gloo aborts a process that receives too much."""
        request = self.request
        layouts = [(len(vector), vector.dtype) for vector in self.vectors]
        signature = (request.collective, request.mean, request.source, layouts)
        digest = zlib.crc32(repr(signature).encode())
        # All digests are equal if this one is both their maximum and their minimum.
        if self._max_over_site([digest, -digest], []) != [digest, -digest]:
            raise _EndedTogetherError(
                PeerError(
                    f"{request.collective}: ranks of this site differ in collective, operation, source, size "
                    "or dtype; do all ranks make the same calls in the same order?"
                )
            )

    def finish_within_site(self, vectors: Tensors, spans: Sequence[Sequence[Span]]) -> None:
        """Broadcasts the span of each lane of each vector within the site, and raises the lanes' errors."""
        parts = []
        for vector, lane_spans in zip(vectors, spans, strict=True):
            for lane, (start, stop) in enumerate(lane_spans):
                if stop > start:
                    parts.append((lane % self.levels.size, vector[start:stop].view(torch.uint8)))

        status = [self.levels.rank if self._errors else _NO_RANK, self._nonfinite]
        failed_rank, nonfinite = self._broadcast_with_status(parts, status)
        self._nonfinite = bool(nonfinite)
        if self._errors:
            raise _EndedTogetherError(self._errors.pop(0))
        if failed_rank != _NO_RANK:
            name = self.request.collective
            message = f"{name}: rank {failed_rank} of this site failed between sites; see its error"
            raise _EndedTogetherError(PeerError(message))

    def _broadcast_with_status(
        self, parts: Sequence[tuple[int, torch.Tensor]], status: list[int]
    ) -> list[int]:
        """Broadcasts ``parts``, each a source and its bytes; returns the site's maxima of ``status``."""
        # torch's broadcast is faster for short parts, and its tree for a single source.
        are_long = len(parts) > 1 and any(data.nbytes >= _LONG_NBYTES for _, data in parts)
        if not (are_long and self._is_on_host):
            calls = [(partial(dist.broadcast, group_src=source), data) for source, data in parts]
            return self._max_over_site(status, calls)
        with self._report_lost_peer():
            broadcast_parts(self.levels.site_group, parts)
        return self._max_over_site(status, [])

    def _max_over_site(self, values: list[int], calls: Sequence[PlainCall]) -> list[int]:
        """Runs ``calls`` within the site, and with them finds the maxima of ``values`` over its ranks.

        Over NCCL, where reading the maxima would block, it returns just ``values``.
        """
        maxima = torch.tensor(values, dtype=torch.int64, device="cpu")
        if self._is_on_host:
            calls = [*calls, (partial(dist.all_reduce, op=dist.ReduceOp.MAX), maxima)]
        self._run_within_site(calls)
        return maxima.tolist()

    def _run_within_site(self, calls: Sequence[PlainCall]) -> None:
        """Executes collectives of torch within the site."""
        with self._report_lost_peer():
            self.inner.run_plain(self.levels.site_group, calls)

    @contextmanager
    def _report_lost_peer(self) -> Iterator[None]:
        """Turns torch's error within the site into a PeerError, and fails the ranks that wait for this."""
        try:
            yield
        except RuntimeError as error:
            for group in (self.levels.site_group, *self.levels.lanes.values()):
                if is_registered(group) and has_gloo(group):
                    interrupt(group)
            raise LostPeerError(
                describe_failure(f"{self.request.collective} within the site", error)
            ) from error


class _EndedTogetherError(Exception):
    """Carries an error that ends a call at all ranks of a site, whose group thus stays usable."""

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error = error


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


def _read_whole(buffer: EncodeBuffer) -> Share:
    """Returns all elements of the source of ``buffer`` in memory, with their residuals."""
    source = buffer.get_source()
    span = (0, len(source.values))
    loaded = Share(
        source.codec,
        source.read(span),
        key=source.key,
        seed=source.seed,
        step=source.step,
        rank=source.rank,
        whole=buffer,
        errors=source.get_residual(span),
    )
    loaded.gathers = buffer.gathers
    return loaded


def _select_spans(vector: torch.Tensor, spans: Sequence[Span]) -> torch.Tensor:
    """Returns one span as a view, several as a copy; one beyond the end of ``vector`` is zeros."""
    if len(spans) == 1:
        start, stop = spans[0]
        return vector[start:stop]
    parts = []
    for start, stop in spans:
        if stop <= len(vector):
            parts.append(vector[start:stop])
        else:
            parts.append(vector.new_zeros(stop - start))
    return concatenate(parts)


def _write_spans(vector: torch.Tensor, spans: Sequence[Span], values: torch.Tensor) -> None:
    """The inverse of `_select_spans`, for spans of equal length."""
    for (start, stop), part in zip(spans, values.chunk(len(spans)), strict=True):
        if stop <= len(vector):
            vector[start:stop] = part


def _make_share(whole: EncodeBuffer, values: torch.Tensor, spans: Sequence[Span], lane: int) -> Share:
    """Returns a buffer that encodes ``values`` with the residual that ``whole`` has in ``spans``."""
    if whole.residual is None:
        residual = None
        errors = whole.get_residual(spans[0])  # a subclass may keep its errors elsewhere
    else:
        residual = whole.residual.part(partial(_select_spans, spans=spans))
        errors = residual.values
    key = f"{whole.key} lane {lane}"  # it seeds stochastic codecs, so each lane needs its own
    return Share(
        whole.codec, values, residual, key, whole.seed, whole.step, whole.rank, whole=whole, errors=errors
    )


def _store_share_state(share: Share, spans: Sequence[Span]) -> None:
    """Copies the residuals and the non-finite index of an encoded share back to the whole buffer."""
    whole = share.whole
    whole.nonfinite_at = max(whole.nonfinite_at, share.nonfinite_at)
    is_copy = len(spans) > 1
    if is_copy and share.residual is not None and whole.residual is not None:
        _write_spans(whole.residual.values, spans, share.residual.values)
        if whole.residual.momentum:
            _write_spans(whole.residual.velocity, spans, share.residual.velocity)
