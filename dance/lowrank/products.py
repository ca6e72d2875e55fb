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
    basis: torch.Tensor
    local_factor: torch.Tensor
    mean_factor: torch.Tensor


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
        for rows, columns, rank, sends_rows, first_tile, count, basis_start, start in layout.list_runs():
            factor_length, basis_length = (rows, columns) if sends_rows else (columns, rows)
            basis = _view(bases, basis_start, (count, rank, basis_length))
            local_factor = _view(local_factors, start, (count, rank or rows, factor_length))
            mean_factor = _view(mean_factors, start, local_factor.shape)
            if rank > 0:
                self._grams.append((basis, _view(mean_factors, start, (count, rank, rank))))
            size = max(1, _MAX_STACK_NUMEL // (rows * columns)) if rank > 0 else count
            splits = [torch.split(array, size) for array in (basis, local_factor, mean_factor)]
            for index, parts in enumerate(zip(*splits, strict=True)):
                shape = (len(parts[0]), rows, columns)
                self._stacks.append(_Stack(first_tile + index * size, shape, rank == 0, sends_rows, *parts))
        numels = [math.prod(stack.shape) for stack in self._stacks if not stack.is_whole]
        self._scratch_numel = max(numels, default=0)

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
        local_scratch, mean_scratch = self._bases.new_empty(2, self._scratch_numel)
        for stack in self._stacks:
            local_matrix = _multiply_by_basis(stack.local_factor, stack, local_scratch)
            mean_matrix = _multiply_by_basis(stack.mean_factor, stack, mean_scratch)
            self._passes.scatter(
                stack.first_tile, stack.shape, local_matrix.data_ptr(), mean_matrix.data_ptr()
            )


def _view(array: torch.Tensor, start: int, shape: tuple[int, ...]) -> torch.Tensor:
    return array[start : start + math.prod(shape)].view(shape)


def _multiply_by_basis(factor: torch.Tensor, stack: _Stack, scratch: torch.Tensor) -> torch.Tensor:
    if stack.is_whole:
        return factor
    by_row, by_column = (factor, stack.basis) if stack.sends_rows else (stack.basis, factor)
    return torch.bmm(by_row.mT, by_column, out=scratch[: math.prod(stack.shape)].view(stack.shape))
