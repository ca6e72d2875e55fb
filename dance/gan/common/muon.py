"""The arithmetic of Muon (Jordan et al. 2024), which steps along an orthogonalised gradient."""

from __future__ import annotations

import torch
from torch import Tensor

_NEWTON_SCHULZ_STEPS = 4
_NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.775, 2.0315)


def orthogonalise(matrix: Tensor) -> Tensor:
    """Returns the matrix with all singular values near 1. It overwrites its argument.

    A Newton-Schulz iteration is X = a X + (b G + c G^2) X, with the Gram matrix G = X X^T.
    """
    a, b, c = _NEWTON_SCHULZ_COEFFICIENTS
    matrix /= matrix.norm() + 1e-12
    for _ in range(_NEWTON_SCHULZ_STEPS):
        gram = matrix @ matrix.T
        polynomial = torch.addmm(gram, gram, gram, beta=b, alpha=c)
        matrix = torch.addmm(matrix, polynomial, matrix, beta=a)
    return matrix
