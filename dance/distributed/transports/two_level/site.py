"""`SiteCall`: the uncompressed part of a call in two levels."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
import torch.distributed as dist

from dance.distributed.engine.request import Request
from dance.distributed.groups.lifetime import interrupt
from dance.distributed.groups.settings_check import has_gloo
from dance.distributed.groups.timeouts import LostPeerError, describe_failure
from dance.distributed.groups.torch_internals import is_registered
from dance.distributed.transports.gloo.broadcasts import broadcast_parts
from dance.distributed.transports.hierarchy import Hierarchy
from dance.distributed.transports.transport import PlainCall, Transport
from dance.errors import PeerError
from dance.plan import Span

_NO_RANK = -1
_LONG_NBYTES = 1 << 20  # a fast link takes a shorter message at once, so that a rank hardly dies within it


class EndedTogetherError(Exception):
    """Carries an error that ends a call at all ranks of a site, whose group thus stays usable."""

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error = error


@dataclass
class SiteCall:
    """The collectives of one ``request`` within this rank's site.

    Attributes:
        is_on_host: Whether gloo moves the vectors.
        errors: Those of this rank's lanes, which `finish` raises.
        nonfinite: Whether a lane has found NaN or infinity; after `finish`, any lane of the site.
    """

    levels: Hierarchy
    request: Request
    inner: Transport
    is_on_host: bool
    errors: list[Exception] = field(default_factory=list)
    nonfinite: bool = False

    def check_same_call(self, vectors: Sequence[torch.Tensor]) -> None:
        """Compares the calls within the site, because gloo aborts a process that receives too much."""
        request = self.request
        layouts = [(len(vector), vector.dtype) for vector in vectors]
        signature = (request.collective, request.mean, request.source, layouts)
        digest = zlib.crc32(repr(signature).encode())
        # All digests are equal if this one is both their maximum and their minimum.
        if self._max_over_site([digest, -digest], []) != [digest, -digest]:
            raise EndedTogetherError(
                PeerError(
                    f"{request.collective}: ranks of this site differ in collective, operation, source, size "
                    "or dtype; do all ranks make the same calls in the same order?"
                )
            )

    def add_up(self, values: torch.Tensor) -> None:
        """Replaces ``values`` by their sum over the site."""
        self._run([(dist.all_reduce, values)])

    def finish(self, vectors: Sequence[torch.Tensor], spans: Sequence[Sequence[Span]]) -> None:
        """Broadcasts the span of each lane of each vector within the site, and raises the lanes' errors."""
        parts = []
        for vector, lane_spans in zip(vectors, spans, strict=True):
            for lane, (start, stop) in enumerate(lane_spans):
                if stop > start:
                    parts.append((lane % self.levels.size, vector[start:stop].view(torch.uint8)))

        status = [self.levels.rank if self.errors else _NO_RANK, self.nonfinite]
        failed_rank, nonfinite = self._broadcast_with_status(parts, status)
        self.nonfinite = bool(nonfinite)
        if self.errors:
            raise EndedTogetherError(self.errors.pop(0))
        if failed_rank != _NO_RANK:
            name = self.request.collective
            message = f"{name}: rank {failed_rank} of this site failed between sites; see its error"
            raise EndedTogetherError(PeerError(message))

    def _broadcast_with_status(
        self, parts: Sequence[tuple[int, torch.Tensor]], status: list[int]
    ) -> list[int]:
        """Broadcasts ``parts``, each a source and its bytes; returns the site's maxima of ``status``."""
        # torch's broadcast is faster for short parts, and its tree for a single source.
        are_long = len(parts) > 1 and any(data.nbytes >= _LONG_NBYTES for _, data in parts)
        if not (are_long and self.is_on_host):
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
        if self.is_on_host:
            calls = [*calls, (partial(dist.all_reduce, op=dist.ReduceOp.MAX), maxima)]
        self._run(calls)
        return maxima.tolist()

    def _run(self, calls: Sequence[PlainCall]) -> None:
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
