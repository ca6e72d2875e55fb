"""`BatchedProducts`: the matrix products of a message on a GPU. csrc/lowrank/products.h has the CPU's."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from dance.codecs import _native

_MAX_STACK_NUMEL = 1 << 23  # takes much longer than a launch, and 64 MiB of scratch


class _Stack(NamedTuple):
    """Consecutive tiles of one kind, whose products are one call. Arrays have the tile as first index."""

    first_tile: int
    shape: tuple[int, int, int]  # tiles, rows and columns
    is_whole: bool  # then a tile is its own factor
    sends_rows: bool
    prompt_rank: int
    debt_rank: int
    basis: torch.Tensor
    local_factor: torch.Tensor
    mean_factor: torch.Tensor  # the prompt directions


class _Run(NamedTuple):
    """An entry of ``list_runs``."""

    rows: int
    columns: int
    rank: int
    prompt_rank: int
    debt_rank: int
    sends_rows: bool
    first_tile: int
    num_tiles: int
    basis_start: int
    local_start: int
    mean_start: int


class BatchedProducts:
    """Multiplies a stack at a time, between the core's passes over its rows."""

    def __init__(
        self,
        layout: _native.LowRankLayout,
        passes: _native.LowRankPasses,
        bases: torch.Tensor,
        local_factors: torch.Tensor,
        mean_factors: torch.Tensor,
    ) -> None:
        self._passes = passes
        self._bases = bases
        self._grams: list[tuple[torch.Tensor, torch.Tensor]] = []  # the bases of a kind, and their product
        self._stacks: list[_Stack] = []
        for fields in layout.list_runs():
            self._add_run(_Run(*fields), local_factors, mean_factors)
        numels = [math.prod(stack.shape) for stack in self._stacks if stack.debt_rank or not stack.is_whole]
        self._scratch_numel = max(numels, default=0)

    def _add_run(self, run: _Run, local_factors: torch.Tensor, mean_factors: torch.Tensor) -> None:
        rows, columns, rank, count = run.rows, run.columns, run.rank, run.num_tiles
        factor_length, basis_length = (rows, columns) if run.sends_rows else (columns, rows)
        basis = _view(self._bases, run.basis_start, (count, rank, basis_length))
        local_factor = _view(local_factors, run.local_start, (count, rank or rows, factor_length))
        mean_factor = _view(mean_factors, run.mean_start, (count, run.prompt_rank or rows, factor_length))
        if rank > 0:
            self._grams.append((basis, _view(local_factors, run.local_start, (count, rank, rank))))
        size = max(1, _MAX_STACK_NUMEL // (rows * columns)) if rank + run.debt_rank > 0 else count
        splits = [torch.split(array, size) for array in (basis, local_factor, mean_factor)]
        kind = rank == 0, run.sends_rows, run.prompt_rank, run.debt_rank
        for index, parts in enumerate(zip(*splits, strict=True)):
            shape = (len(parts[0]), rows, columns)
            self._stacks.append(_Stack(run.first_tile + index * size, shape, *kind, *parts))

    def compute_grams(self) -> None:
        for bases, grams in self._grams:
            torch.bmm(bases, bases.mT, out=grams)  # autocast leaves calls with `out` alone

    def compute_factors(self) -> None:
        scratch = self._bases.new_empty(self._scratch_numel)
        for stack in self._stacks:
            balanced = stack.local_factor if stack.is_whole else _view(scratch, 0, stack.shape)
            self._passes.gather(stack.first_tile, stack.shape, balanced.data_ptr())
            if not stack.is_whole:
                torch.bmm(stack.basis, balanced.mT if stack.sends_rows else balanced, out=stack.local_factor)

    def expand_factors(self) -> None:
        has_debts = any(stack.debt_rank for stack in self._stacks)
        scratches = self._bases.new_empty(3 if has_debts else 2, self._scratch_numel).unbind()
        for stack in self._stacks:
            local_matrix = stack.local_factor
            mean_matrix = stack.mean_factor
            if not stack.is_whole:
                basis = stack.basis[:, : stack.prompt_rank]
                local_matrix = _multiply(local_matrix[:, : stack.prompt_rank], basis, stack, scratches[0])
                mean_matrix = _multiply(mean_matrix, basis, stack, scratches[1])
            debt_address = self._expand_debt(stack, scratches[2]).data_ptr() if stack.debt_rank else 0
            self._passes.scatter(
                stack.first_tile, stack.shape, local_matrix.data_ptr(), mean_matrix.data_ptr(), debt_address
            )

    def _expand_debt(self, stack: _Stack, scratch: torch.Tensor) -> torch.Tensor:
        num_tiles, rows, columns = stack.shape
        codes = self._bases.new_empty(num_tiles, stack.debt_rank, rows + columns)
        self._passes.unpack(stack.first_tile, codes.shape, codes.data_ptr())
        by_row, by_column = torch.split(codes, [rows, columns], dim=2)
        return torch.bmm(by_row.mT, by_column, out=_view(scratch, 0, stack.shape))

    def deduct_late(self) -> None:
        scratch = self._bases.new_empty(self._scratch_numel)
        for stack in self._stacks:
            if stack.prompt_rank < stack.basis.shape[1]:
                factor = stack.local_factor[:, stack.prompt_rank :]
                matrix = _multiply(factor, stack.basis[:, stack.prompt_rank :], stack, scratch)
                self._passes.deduct(stack.first_tile, stack.shape, matrix.data_ptr())


def _view(array: torch.Tensor, start: int, shape: tuple[int, ...]) -> torch.Tensor:
    return array[start : start + math.prod(shape)].view(shape)


def _multiply(
    factor: torch.Tensor, basis: torch.Tensor, stack: _Stack, scratch: torch.Tensor
) -> torch.Tensor:
    by_row, by_column = (factor, basis) if stack.sends_rows else (basis, factor)
    return torch.bmm(by_row.mT, by_column, out=_view(scratch, 0, stack.shape))
