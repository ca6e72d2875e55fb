"""`Factors`: sends a matrix of pseudo-gradients as the product of two low-rank factors.

Over a few steps, a layer's update lies mostly in a few directions. Each rank finds those of its own update by
a randomised SVD (Halko et al. 2011) and sends the factors to all others; the rest is its residual.

Each rank's own factors span more directions than shared ones would. Their products are of integers, so that
all ranks get identical bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from itertools import pairwise

import torch

from dance.distributed.devices.streams import upload
from dance.distributed.engine.buffers import EncodeBuffer, make_placeholder
from dance.local_sgd.update import Segment
from dance.local_sgd.vectors import Spans, split_spans
from dance.plan import CHUNK_NUMEL, Span

_MATRIX_NUMEL = 1 << 22  # larger matrices are factored in blocks of rows, which bounds memory
_GRID = 2.0**20  # products of two such integers, and sums of 4096 of them, are exact in float64
_MIN_MAGNITUDE = 1e-30  # these two prevent divisions by zero
_MIN_SCALE = 1e-18


def make_low_rank_buffers(
    spans: Spans,
    tensors: Mapping[str, torch.Tensor],
    matrix_rank: int,
    make_segment: Callable[[Spans], Segment],
    max_numel: int,
) -> list[EncodeBuffer]:
    """Returns the buffers that send ``spans`` of ``tensors``.

    Whole rows of large matrices become `Factors`. All other elements go into segments of at most
    ``max_numel``.
    """
    buffers: list[EncodeBuffer] = []
    leftovers: list[Spans] = [{}]  # the elements that are not factored
    for name, (start, stop) in spans.items():
        num_columns = max(1, math.prod(tensors[name].shape[1:]))  # shape (n, ...) is a matrix of n rows
        blocks = _divide_into_blocks((start, stop), num_columns, matrix_rank)
        if not blocks:
            leftovers[-1][name] = (start, stop)
            continue
        buffers += [Factors(make_segment({name: block}), num_columns, matrix_rank) for block in blocks]
        # The span may begin and end within a row.
        blocks_start, _ = blocks[0]
        _, blocks_stop = blocks[-1]
        if start < blocks_start:
            leftovers[-1][name] = (start, blocks_start)
        if blocks_stop < stop:
            if name in leftovers[-1]:  # a segment holds only one span of a tensor
                leftovers.append({})
            leftovers[-1][name] = (blocks_stop, stop)
    for leftover in leftovers:
        buffers += [make_segment(segment_spans) for segment_spans in split_spans(leftover, max_numel)]
    return buffers


def _divide_into_blocks(span: Span, num_columns: int, matrix_rank: int) -> list[Span]:
    """Divides the whole rows in ``span`` into even blocks; none unless factors would halve their size."""
    start, stop = span
    first_row = math.ceil(start / num_columns)
    num_rows = stop // num_columns - first_row
    rows_per_packet = CHUNK_NUMEL // matrix_rank - num_columns  # both factors must fit into one packet
    max_rows = min(_MATRIX_NUMEL // num_columns, rows_per_packet)
    if num_rows <= 0 or max_rows <= 0:
        return []
    num_blocks = math.ceil(num_rows / max_rows)
    block_rows = num_rows // num_blocks
    factors_numel = matrix_rank * (block_rows + num_columns)
    if 2 * factors_numel > block_rows * num_columns:
        return []
    edge_rows = [first_row + num_rows * index // num_blocks for index in range(num_blocks + 1)]
    return list(pairwise(row * num_columns for row in edge_rows))


class Factors(EncodeBuffer):
    """Sends ``segment``, a matrix of ``num_columns`` columns, as two factors of rank ``matrix_rank``."""

    gathers = True  # the factors of all ranks are collected instead of added up

    def __init__(self, segment: Segment, num_columns: int, matrix_rank: int) -> None:
        numel = segment.values.numel()
        self._source: EncodeBuffer = segment
        self._update = segment.update
        self._span = (0, numel)
        self._num_rows = numel // num_columns
        self._matrix_rank = matrix_rank
        self._is_between_sites = False
        factors_numel = matrix_rank * (self._num_rows + num_columns)
        # The placeholder has a size but takes no memory: `read` computes the elements.
        values = make_placeholder(factors_numel, torch.float32, segment.values.device)
        super().__init__(
            segment.codec, values, key=segment.key, seed=segment.seed, step=segment.step, rank=segment.rank
        )

    def get_source(self) -> EncodeBuffer:
        return self._source

    def with_source(self, share: EncodeBuffer) -> Factors:
        """Returns a copy that factors ``share``, the sum within a site, and stores the total there."""
        factors = copy(self)
        factors._source = share
        factors._is_between_sites = True
        return factors

    def _read_matrix(self) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Returns the pseudo-gradient plus the residual, and the residual."""
        grad = self._source.read(self._span)
        residual = self._source.get_residual(self._span)
        with self._update.computing():
            if residual is not None:
                grad = grad + residual
            return grad.view(self._num_rows, -1), residual

    def read(self, span: Span) -> torch.Tensor:
        """Returns both factors as one vector, from a random projection and one power iteration."""
        matrix, _ = self._read_matrix()
        with self._update.computing(), torch.autocast(matrix.device.type, enabled=False):
            generator = torch.Generator().manual_seed(self.seed)
            shape = (matrix.shape[1], self._matrix_rank)
            directions = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")
            projection = matrix @ upload(directions, matrix.device)
            projection /= projection.abs().amax().clamp(min=_MIN_MAGNITUDE)  # or the products may underflow
            projection = matrix @ (matrix.T @ projection)
            left = torch.linalg.qr(projection).Q.T
            right = left @ matrix
            # Both factors of a direction get the same norm, so that quantization error affects them equally.
            scale = torch.linalg.vector_norm(right, dim=1, keepdim=True).sqrt().clamp(min=_MIN_SCALE)
            return torch.cat([(left * scale).flatten(), (right / scale).flatten()])

    def store_gathered(self, vectors: Sequence[torch.Tensor]) -> None:
        """Stores the mean product of all ranks' factors; what this rank's product misses is its residual."""
        matrix, residual = self._read_matrix()
        with self._update.computing():
            total = torch.zeros_like(matrix)
            for sender, factors in enumerate(vectors):
                product = self._multiply(factors)
                total += product
                if sender == self.rank and residual is not None:
                    matrix -= product
                    residual.copy_(matrix.view(-1))
            if self._is_between_sites:
                self._source.values.copy_(total.view(-1))
                return
            mean = total.mul_(1.0 / len(vectors))
        if residual is not None:
            self._source.store_residual(self._span, residual, sent=None)
        self._source.store(self._span, mean.view(-1))

    def _multiply(self, factors: torch.Tensor) -> torch.Tensor:
        """Returns the product of ``factors``; it sums integers, so all machines get the same bits."""
        unit = factors.abs().amax().double().clamp(min=_MIN_MAGNITUDE) / _GRID
        integers = (factors.double() / unit).round()
        left, right = integers.tensor_split([self._matrix_rank * self._num_rows])
        product = left.view(self._matrix_rank, -1).T @ right.view(self._matrix_rank, -1)
        product *= unit * unit
        return product.float()
