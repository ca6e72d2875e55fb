"""Muon (Jordan et al. 2024), which steps along an orthogonalised gradient."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.adam import adam
from torch.optim.optimizer import ParamsT

MOMENTUM = 0.5
LR_FACTOR = 10
_MIN_SIDE = 24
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


def compute_update(grad: Tensor, momentum: Tensor) -> Tensor:
    """Adds a weight's gradient to its ``momentum``, and returns the orthogonalised Nesterov direction."""
    momentum.mul_(MOMENTUM).add_(grad)
    return orthogonalise(grad.add(momentum, alpha=MOMENTUM).flatten(1)).reshape(grad.shape)


class Muon(Optimizer):
    """Muon for the weights of large convolutions, at ten times the learning rate, and Adam for the rest.

    Args:
        params: The parameters, or their groups.
        lr: The learning rate.
        betas: Adam's decays.

    Example::

        g_optimizer = Muon(generator.parameters())
    """

    def __init__(self, params: ParamsT, lr: float = 2e-3, betas: tuple[float, float] = (0.0, 0.99)) -> None:
        super().__init__(params, {"lr": lr, "betas": betas})

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Updates the parameters that have gradients, and returns the result of ``closure``."""
        loss = None if closure is None else closure()
        with torch.no_grad():
            for group in self.param_groups:
                self._step_group(group["params"], group["lr"], group["betas"])
        return loss

    def _step_group(self, parameters: Iterable[Tensor], lr: float, betas: tuple[float, float]) -> None:
        adam_grads = {}
        for parameter in parameters:
            if parameter.grad is None:
                continue
            is_large = parameter.dim() == 4 and min(len(parameter), parameter[0].numel()) >= _MIN_SIDE
            state = self.state[parameter]
            if not state:
                state["exp_avg"] = torch.zeros_like(parameter)
                if not is_large:
                    state.update(exp_avg_sq=torch.zeros_like(parameter), step=torch.zeros((), device="cpu"))
            if is_large:
                parameter.sub_(compute_update(parameter.grad, state["exp_avg"]), alpha=LR_FACTOR * lr)
            else:
                adam_grads[parameter] = parameter.grad
        states = [self.state[parameter] for parameter in adam_grads]
        adam(
            params=list(adam_grads),
            grads=list(adam_grads.values()),
            exp_avgs=[state["exp_avg"] for state in states],
            exp_avg_sqs=[state["exp_avg_sq"] for state in states],
            max_exp_avg_sqs=[],
            state_steps=[state["step"] for state in states],
            lr=lr,
            beta1=betas[0],
            beta2=betas[1],
            eps=1e-8,
            weight_decay=0.0,
            amsgrad=False,
            maximize=False,
            foreach=True,
        )
