"""Low-rank gradients: one quantized factor per step, with error feedback.

This is the alternating form of PowerSGD (Vogels et al. 2019). For each tile, every rank computes::

    A = balance(gradient / world + residual)
    Q = orthonormalize(the mean factor of the last step)      equal at all ranks
    P = A Q                                                   `project`
    mean, error = all_reduce(P)                               3 bits per value; `error` is this rank's
    residual = unbalance(A - (P - error) Q')                  `expand`
    gradient = unbalance(mean Q')

The next step does the same with the transpose, so the basis follows the largest part of what is still unsent.
A rank subtracts its own part and not the mean; otherwise the residuals would drift apart, and quantized
factors could not cancel that. Balancing divides rows and columns by their running root mean squares, so that
weak ones, which Adam amplifies, get their share of the bits. A vector is its own factor.

A gradient of more than three times the tile's usual size is an *outlier*. Clipping sees only what is sent, so
the residual takes only as much of the rest as a gradient at that limit would leave.

Matrix products differ between processors, except those of small integers. So ``mean`` and Q are rounded to 8
bits, which makes the gradient and the Gram matrix exact in any order of summation, also in TF32. All other
shared arithmetic is in the core. Factors and bases are stored transposed, with a direction in each row.

tests/support/lowrank_oracle.py has the same method in plain PyTorch.
"""

from __future__ import annotations

import torch

from dance.lowrank.kernels import Pass, Stack
from dance.lowrank.plan import Message


def project(message: Message) -> None:
    """Fills ``message`` with this rank's factors and reports. No gradient and no state changes yet."""
    scratch = _allocate_scratch(message)
    for stack in message.stacks:
        stack.run(Pass.PREPARE)  # the scales that balance, and the last mean factor as a raw basis
        if stack.kind.rank == 0:
            stack.run(Pass.GATHER, local_matrix=stack.local_factor)
        else:
            _orthonormalize(stack)
            balanced = _view_as_tiles(scratch, stack)
            stack.run(Pass.GATHER, local_matrix=balanced)
            torch.bmm(stack.basis, balanced.mT if stack.kind.sends_rows else balanced, out=stack.local_factor)
        stack.run(Pass.REPORT)  # the factor's norm, the gradient's size, and which rows have one
        stack.mean_factor.copy_(stack.local_factor)


def expand(message: Message, errors: torch.Tensor) -> None:
    """Writes gradients, residuals and states, after an all-reduce of ``message`` that has left ``errors``."""
    local_scratch = _allocate_scratch(message)
    mean_scratch = _allocate_scratch(message)
    errors_by_stack = torch.split(errors, [stack.mean_factor.numel() for stack in message.stacks])
    for stack, stack_errors in zip(message.stacks, errors_by_stack, strict=True):
        stack.run(Pass.ACCEPT, errors=stack_errors)  # subtracts them, rounds the mean and learns from it
        local_matrix = _multiply_by_basis(stack.local_factor, stack, local_scratch)
        mean_matrix = _multiply_by_basis(stack.mean_factor, stack, mean_scratch)
        stack.run(Pass.SCATTER, local_matrix=local_matrix, mean_matrix=mean_matrix)


def _orthonormalize(stack: Stack) -> None:
    basis = stack.basis
    gram = basis.new_empty(len(basis), stack.kind.rank, stack.kind.rank)
    torch.bmm(basis, basis.mT, out=gram)  # autocast leaves calls with `out` alone
    stack.run(Pass.ORTHONORMALIZE, gram=gram)


def _multiply_by_basis(factor: torch.Tensor, stack: Stack, scratch: torch.Tensor) -> torch.Tensor:
    if stack.kind.rank == 0:
        return factor
    if stack.kind.sends_rows:
        return torch.bmm(factor.mT, stack.basis, out=_view_as_tiles(scratch, stack))
    return torch.bmm(stack.basis.mT, factor, out=_view_as_tiles(scratch, stack))


def _allocate_scratch(message: Message) -> torch.Tensor:
    """Returns memory for the largest stack that has a basis; the stacks use it in turn."""
    sizes = [_count_elements(stack) for stack in message.stacks if stack.kind.rank > 0]
    return message.factors.new_empty(max(sizes, default=0))


def _view_as_tiles(scratch: torch.Tensor, stack: Stack) -> torch.Tensor:
    return scratch[: _count_elements(stack)].view(-1, stack.kind.rows, stack.kind.columns)


def _count_elements(stack: Stack) -> int:
    return stack.row_peaks.numel() * stack.kind.columns
