"""`Factors`: sends a matrix of pseudo-gradients as the product of two low-rank factors.

Over a few steps, a layer's update lies mostly in a few directions. Each rank finds those of its own update by
a randomised SVD (Halko et al. 2011) and sends the factors to all others; the rest is its residual.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from itertools import pairwise

import torch

from dance.distributed.buffers import EncodeBuffer, placeholder
from dance.distributed.streams import upload
from dance.local_sgd.update import Derived, Segment
from dance.local_sgd.vectors import Spans, cut
from dance.plan import CHUNK_NUMEL, Span

_MATRIX_NUMEL = 1 << 22  # larger matrices are factored in blocks of rows, which bounds memory
_GRID = 2.0**20  # products of two such integers, and sums of 4096 of them, are exact in float64


def factored(
    spans: Spans,
    tensors: Mapping[str, torch.Tensor],
    rank: int,
    segment: Callable[[Spans], Segment],
    numel: int,
) -> list[EncodeBuffer]:
    """Returns the buffers that send ``spans``: factors, and segments of at most ``numel`` other elements."""
    blocks = [*matrices(spans, tensors, rank)]
    factors = [Factors(segment(some), columns, rank) for some, columns in blocks if columns]
    # Leftover rows of a tensor at the edge of a part are not adjacent, so each is a buffer of its own.
    rest: list[Spans] = [{}]
    for some in (some for some, columns in blocks if not columns):
        if some.keys() & rest[-1].keys():
            rest.append({})
        rest[-1] |= some
    return [*factors, *(segment(some) for each in rest for some in cut(each, numel))]


def matrices(spans: Spans, tensors: Mapping[str, torch.Tensor], rank: int) -> Iterator[tuple[Spans, int]]:
    """Divides ``spans`` into blocks of whole rows that are worth factoring, and the rest.

    Yields each with the length of its rows, or with 0. A tensor of shape (n, ...) is a matrix of n rows.
    """
    for name, (start, stop) in spans.items():
        columns = max(1, math.prod(tensors[name].shape[1:]))
        first, last = -(-start // columns), stop // columns
        most = min(_MATRIX_NUMEL // columns, CHUNK_NUMEL // rank - columns)  # the factors are one packet
        count = -(-(last - first) // most) if most > 0 and last > first else 0
        rows = (last - first) // max(1, count)
        if not count or 2 * rank * (rows + columns) > rows * columns:
            yield {name: (start, stop)}, 0
            continue
        edges = [(first + (last - first) * k // count) * columns for k in range(count + 1)]
        yield from (({name: span}, columns) for span in pairwise(edges))
        yield from (({name: span}, 0) for span in ((start, edges[0]), (edges[-1], stop)) if span[0] < span[1])


class Factors(Derived):
    """The factors of rank ``rank`` of ``segment``, a matrix whose rows have ``columns`` elements."""

    def __init__(self, segment: Segment, columns: int, rank: int) -> None:
        self.source, self._span = segment, (0, segment.values.numel())
        self._update, self._adds = segment.update, False
        self._rows, self._rank = self._span[1] // columns, rank
        values = placeholder(rank * (self._rows + columns), torch.float32, segment.values.device)
        super().__init__(segment.codec, values, None, segment.key, segment.seed, segment.step, segment.rank)

    def over(self, share: EncodeBuffer) -> Factors:
        other = copy(self)
        other.source, other._adds = share, True
        return other

    def _matrix(self) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Returns the pseudo-gradient plus the residual, and the residual."""
        delta, residual = self.source.read(self._span), self.source.residual_of(self._span)
        with self._update.computing():
            return (delta if residual is None else delta + residual).view(self._rows, -1), residual

    def read(self, span: Span) -> torch.Tensor:
        matrix, _ = self._matrix()
        with self._update.computing(), torch.autocast(matrix.device.type, enabled=False):
            chance = torch.Generator().manual_seed(self.seed)
            shape = matrix.shape[1], self._rank
            probes = torch.randn(shape, generator=chance, dtype=torch.float32, device="cpu")
            found = matrix @ upload(probes, matrix.device)
            found /= found.abs().amax().clamp(min=1e-30)  # the next products must not underflow
            left = torch.linalg.qr(matrix @ (matrix.T @ found)).Q.T
            right = left @ matrix
            # Both factors of a direction get the same norm, so that quantization error affects them equally.
            scale = torch.linalg.vector_norm(right, dim=1, keepdim=True).sqrt().clamp(min=1e-18)
            return torch.cat([(left * scale).flatten(), (right / scale).flatten()])

    def store_each(self, vectors: Sequence[torch.Tensor]) -> None:
        matrix, residual = self._matrix()
        with self._update.computing():
            mean = torch.zeros_like(matrix)
            for rank, factors in enumerate(vectors):
                product = self._product(factors)
                mean += product
                if rank == self.rank and residual is not None:
                    residual.copy_(matrix.sub_(product).view(-1))
            if self._adds:
                self.source.values.copy_(mean.view(-1))
                return
            mean *= 1.0 / len(vectors)
        if residual is not None:
            self.source.keep(self._span, residual, None)
        self.source.store(self._span, mean.view(-1))

    def _product(self, factors: torch.Tensor) -> torch.Tensor:
        """Returns the product of ``factors``; it sums integers, so all machines get the same bits."""
        unit = factors.abs().amax().double().clamp(min=1e-30) / _GRID
        left, right = (factors.double() / unit).round().tensor_split([self._rank * self._rows])
        return (left.view(self._rank, -1).T @ right.view(self._rank, -1)).mul_(unit * unit).float()
