"""Gives the tiles of a message their places in its arrays, and groups them into stacks.

The places are the same at all ranks. How many tiles share a stack depends on the device, and changes no bit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from dance.codecs import DTYPES, _native
from dance.distributed.streams import upload
from dance.lowrank.message import VERDICT_FIELDS, Message, Offsets, Stack, TileKind, TileSource
from dance.lowrank.tiles import Ranks, Tile, TileState

_CPU_STACK_NUMEL = 1 << 18  # stays in the cache from a pass to its product
_GPU_STACK_NUMEL = 1 << 23  # takes much longer than a launch, and 64 MiB of scratch
_DTYPE_NUMBERS = {getattr(torch, name): number for number, name in enumerate(DTYPES)}
_FIXED_REPORT_FIELDS = 2
_EXACT_BITS = 24


@dataclass(frozen=True, kw_only=True)
class Matrix:
    """A parameter, whose gradient begins at element ``offset`` of one of the message's buckets."""

    name: str
    bucket: int
    dtype: torch.dtype
    offset: int
    tiles: Sequence[Tile]
    ranks: Sequence[Ranks]  # of each tile
    state: TileState
    residual: torch.Tensor


@dataclass(frozen=True, kw_only=True)
class _Run:
    """All tiles of one kind, and their numbers in each of their stacks."""

    kind: TileKind
    first_tile: int
    start: Offsets
    stop: Offsets
    stack_sizes: Sequence[int]


class Plan:
    """The layout of a message in even or in odd steps. It holds addresses of residuals and states.

    Attributes:
        tile_numbers: For each parameter that is no vector, the numbers of its tiles.
    """

    def __init__(self, matrices: Sequence[Matrix], *, parity: int, world: int) -> None:
        device = matrices[0].residual.device
        self._matrices = matrices  # keeps the addresses valid
        self._numel = sum(matrix.residual.numel() for matrix in matrices)
        self._world = world
        self._runs: list[_Run] = []
        self._scratch_numel = 0
        self.tile_numbers: dict[str, list[int]] = {}
        table: list[tuple[int, ...]] = []
        offsets = Offsets()
        for kind, members in _group_tiles(matrices, parity).items():
            first_tile = len(table)
            # Gram matrices lie in the place of their kind's factors, which is large enough.
            start = offsets = offsets._replace(gram=offsets.factor)
            for matrix, tile in members:
                if matrix.tiles[0].rows > 1:
                    self.tile_numbers.setdefault(matrix.name, []).append(len(table))
                table.append((*kind, *_find_source(matrix, tile), *offsets))
                offsets = _advance(offsets, kind, _count_report_fields(tile, matrix.state, world))
            sizes = _divide_into_stacks(kind, len(members), device)
            self._runs.append(
                _Run(kind=kind, first_tile=first_tile, start=start, stop=offsets, stack_sizes=sizes)
            )
            if kind.rank > 0:
                self._scratch_numel = max(self._scratch_numel, sizes[0] * kind.rows * kind.columns)
        self._ends = offsets
        self._table = upload(torch.tensor(table, dtype=torch.int64, device="cpu"), device)

    def allocate(self, grads: Sequence[torch.Tensor], *, weight: float, seed: int) -> Message:
        """Returns the memory for one step of the flat ``grads``, which enter the sum times ``weight``."""
        device = self._table.device
        addresses = torch.tensor([bucket.data_ptr() for bucket in grads], dtype=torch.int64, device="cpu")
        addresses = upload(addresses, device)
        factors = torch.empty(self._ends.factor, dtype=torch.float32, device=device)
        local_factors = torch.empty_like(factors)
        errors = torch.zeros_like(factors)
        bases = factors.new_empty(self._ends.basis)
        reports = factors.new_empty(self._ends.report)
        scales = factors.new_empty(self._ends.position)
        row_peaks = torch.empty_like(scales)
        verdicts = factors.new_empty(len(self._table), VERDICT_FIELDS)

        stacks = []
        grams = []
        for run in self._runs:
            kind = run.kind
            num_tiles = sum(run.stack_sizes)
            basis = bases[run.start.basis : run.stop.basis].view(num_tiles, *kind.basis_shape)
            factor_span = slice(run.start.factor, run.stop.factor)
            local_factor = local_factors[factor_span].view(num_tiles, *kind.factor_shape)
            mean_factor = factors[factor_span].view_as(local_factor)
            if kind.rank > 0:
                grams.append((basis, factors[run.start.gram : run.stop.gram].view(-1, kind.rank, kind.rank)))
            first_tile = run.first_tile
            parts = [array.split_with_sizes(run.stack_sizes) for array in (basis, local_factor, mean_factor)]
            for size, *arrays in zip(run.stack_sizes, *parts, strict=True):
                stacks.append(Stack(kind, first_tile, (size, kind.rows, kind.columns), *arrays))
                first_tile += size

        passes = _native.LowRankPasses(
            num_tiles=len(self._table),
            numel=self._numel,
            count_bits=self._world.bit_length(),
            seed=seed % (1 << 32),
            weight=weight,
            share=1.0 / self._world,
            tiles=self._table.data_ptr(),
            grads=addresses.data_ptr(),
            verdicts=verdicts.data_ptr(),
            reports=reports.data_ptr(),
            scales=scales.data_ptr(),
            row_peaks=row_peaks.data_ptr(),
            bases=bases.data_ptr(),
            local_factors=local_factors.data_ptr(),
            mean_factors=factors.data_ptr(),
            errors=errors.data_ptr(),
            device=factors.get_device(),
            stream=torch.cuda.current_stream(device).cuda_stream if factors.is_cuda else 0,
        )
        return Message(
            grads=grads,
            factors=factors,
            local_factors=local_factors,
            errors=errors,
            reports=reports,
            verdicts=verdicts,
            stacks=stacks,
            grams=grams,
            scratch_numel=self._scratch_numel,
            passes=passes,
            held=(self._table, addresses, scales, row_peaks),
        )


def _group_tiles(matrices: Sequence[Matrix], parity: int) -> dict[TileKind, list[tuple[Matrix, Tile]]]:
    groups: dict[TileKind, list[tuple[Matrix, Tile]]] = {}
    for matrix in matrices:
        for tile, ranks in zip(matrix.tiles, matrix.ranks, strict=True):
            # Neighbours send opposite sides, so that even and odd steps have about as many bytes.
            sends_rows = ranks.by_row > 0 and tile.index % 2 == parity
            rank, next_rank = ranks if sends_rows else reversed(ranks)
            kind = TileKind(tile.rows, tile.columns, rank, next_rank, sends_rows)
            groups.setdefault(kind, []).append((matrix, tile))
    return groups


def _divide_into_stacks(kind: TileKind, num_tiles: int, device: torch.device) -> list[int]:
    """Returns the number of tiles in each stack; those that are sent whole need no scratch."""
    max_numel = _GPU_STACK_NUMEL if device.type == "cuda" else _CPU_STACK_NUMEL * torch.get_num_threads()
    max_tiles = max(1, max_numel // (kind.rows * kind.columns)) if kind.rank > 0 else num_tiles
    return [min(max_tiles, num_tiles - first) for first in range(0, num_tiles, max_tiles)]


def _find_source(matrix: Matrix, tile: Tile) -> TileSource:
    state = matrix.state
    return TileSource(
        bucket=matrix.bucket,
        dtype=_DTYPE_NUMBERS[matrix.dtype],
        grad_offset=matrix.offset + tile.offset,
        stride=tile.stride,
        residual=_find_address(matrix.residual, tile.offset),
        history=_find_address(state.histories, tile.index * state.histories.shape[1]),
        powers=_find_address(state.powers, tile.position),
        lifetimes=0 if state.lifetimes is None else _find_address(state.lifetimes, tile.position),
        codes=_find_address(state.factors, tile.position),
        code_stride=state.factors.shape[1],
    )


def _find_address(array: torch.Tensor, index: int) -> int:
    return array.data_ptr() + index * array.element_size()


def _advance(offsets: Offsets, kind: TileKind, num_report_fields: int) -> Offsets:
    """Returns the places behind a tile that begins at ``offsets``."""
    return Offsets(
        report=offsets.report + num_report_fields,
        position=offsets.position + kind.rows + kind.columns,
        basis=offsets.basis + math.prod(kind.basis_shape),
        gram=offsets.gram + kind.rank**2,
        factor=offsets.factor + math.prod(kind.factor_shape),
    )


def _count_report_fields(tile: Tile, state: TileState, world: int) -> int:
    if state.lifetimes is None:
        return _FIXED_REPORT_FIELDS
    rows_per_field = _EXACT_BITS // world.bit_length()
    return _FIXED_REPORT_FIELDS + math.ceil(tile.rows / rows_per_field)
