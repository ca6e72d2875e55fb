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

A step may wait for only the first directions, which are the largest. With ``late`` for the others::

    residual = unbalance(A - (P - error)[first] Q[first]')    `expand`
    gradient = unbalance(mean[first] Q[first]') + debt
    residual -= unbalance((P - error)[late] Q[late]')         `settle`, before the next `project`
    debt = unbalance(mean[late] Q[late]')                     kept as its two factors

Matrix products differ between processors, except those of small integers. So ``mean`` and Q are rounded to 8
bits, which makes the gradient and the Gram matrix exact in any order of summation, also in TF32. All other
shared arithmetic is in the core. Factors and bases are stored transposed, with a direction in each row.

tests/support/lowrank_oracle.py has the same method in plain PyTorch.
"""

from __future__ import annotations

import torch

from dance.lowrank.plan import LatePart, Message


def project(message: Message) -> None:
    """Fills ``message`` with this rank's factors and reports. No gradient and no state changes yet."""
    message.passes.prepare()  # the scales that balance, and the last mean factors as raw bases
    message.products.compute_grams()
    message.passes.orthonormalize()
    message.products.compute_factors()
    message.passes.report()  # the factor's norm, the gradient's size, and which rows have one


def expand(message: Message) -> None:
    """Writes gradients, residuals and states, after the all-reduce of ``message``."""
    message.passes.accept()  # subtracts its errors, rounds the mean factors and learns from them
    message.products.expand_factors()


def settle(late: LatePart, errors: torch.Tensor) -> None:
    """Writes residuals, debts and states, after `expand` and the all-reduce that has left ``errors``."""
    passes = late.make_passes(late_errors=errors.data_ptr())
    passes.accept_late()
    products = late.batch_products(passes) if errors.is_cuda else passes
    products.deduct_late()
