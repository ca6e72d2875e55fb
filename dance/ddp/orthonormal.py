"""Gram-Schmidt for PowerSGD's factors, with the same bits on every CPU, so that all ranks stay equal.

Here ``rank`` is the number of rows of a factor.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from dance.distributed.devices.staging import working_device

_DEGENERATE = 1e-14  # of the norm of a float64 row: a smaller remainder after projection is rounding error


def make_orthonormal(matrices: Sequence[torch.Tensor]) -> None:
    """Makes the rows of each (rank, n) float32 matrix orthonormal, in place.

    A row that depends on earlier rows becomes zero. A tensor (k, rank, n) holds k such matrices. This is
    Gram-Schmidt with every row projected twice, in float64 and by elementwise operations: a matrix gets the
    same bits on every CPU, alone and together with others. Matrices of similar length are computed together.
    """
    stacks_by_shape: dict[tuple[int, int], list[torch.Tensor]] = {}
    for matrix in matrices:
        stack = matrix if matrix.dim() == 3 else matrix.unsqueeze(0)
        _, rank, length = stack.shape
        padded_length = 1 << (length - 1).bit_length()  # the next power of two
        stacks_by_shape.setdefault((rank, padded_length), []).append(stack)

    for shape, stacks in stacks_by_shape.items():
        counts = [len(stack) for stack in stacks]
        device = working_device(stacks[0].device)  # the CPU for accelerators other than CUDA
        padded_stack = torch.zeros(sum(counts), *shape, dtype=torch.float64, device=device)
        views = torch.split(padded_stack, counts)
        for view, stack in zip(views, stacks, strict=True):
            view[:, :, : stack.shape[2]] = stack.to(device)
        _run_gram_schmidt(padded_stack)
        for view, stack in zip(views, stacks, strict=True):
            stack.copy_(view[:, :, : stack.shape[2]].float())


def _run_gram_schmidt(matrices: torch.Tensor) -> None:
    """Makes the rows of ``matrices`` (k, rank, a power of two) orthonormal, in place."""
    for index in range(matrices.shape[1]):
        row = matrices[:, index]
        original_norm = _sum_by_halves(row * row).sqrt()
        for _ in range(2):  # the second pass removes the rounding errors of the first
            projections = _sum_by_halves(matrices[:, :index] * row[:, None])
            for earlier_index in range(index):
                row -= matrices[:, earlier_index] * projections[:, earlier_index, None]
        norm = _sum_by_halves(row * row).sqrt()
        # A comparison with NaN is false, so rows that are not finite stay so.
        scale = torch.where(norm <= _DEGENERATE * original_norm, 0.0, 1.0 / norm)
        row *= scale[:, None]


def _sum_by_halves(x: torch.Tensor) -> torch.Tensor:
    """Returns sums over the last dimension, a power of two, always with the same additions: by halves."""
    while x.shape[-1] > 1:
        half = x.shape[-1] // 2
        x = x[..., :half] + x[..., half:]
    return x[..., 0]
