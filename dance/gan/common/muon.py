"""Muon (Jordan et al. 2024), which steps along an orthogonalised gradient."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.adam import adam
from torch.optim.optimizer import ParamsT

MOMENTUM = 0.5
LR_FACTOR = 10
_MIN_SIDE = 24
_MAX_BATCH_NUMEL = 1 << 18  # an iteration holds several copies of its batch
_NEWTON_SCHULZ_STEPS = 4
_NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.775, 2.0315)


def orthogonalise(matrix: Tensor) -> Tensor:
    """Returns the matrix, or each of a batch, with all singular values near 1. It overwrites its argument.

    A Newton-Schulz iteration is X = a X + (b G + c G^2) X, with the Gram matrix G = X X^T.
    """
    a, b, c = _NEWTON_SCHULZ_COEFFICIENTS
    multiply_add = torch.addmm if matrix.dim() == 2 else torch.baddbmm
    matrix /= torch.linalg.matrix_norm(matrix, keepdim=True) + 1e-12
    for _ in range(_NEWTON_SCHULZ_STEPS):
        gram = matrix @ matrix.mT
        polynomial = multiply_add(gram, gram, gram, beta=b, alpha=c)
        matrix = multiply_add(matrix, polynomial, matrix, beta=a)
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

    _DIMENSIONS: tuple[int, ...] = (4,)  # of the weights that may be orthogonalised

    def __init__(self, params: ParamsT, lr: float = 2e-3, betas: tuple[float, float] = (0.0, 0.99)) -> None:
        super().__init__(params, {"lr": lr, "betas": betas})

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Updates the parameters that have gradients, and returns the result of ``closure``."""
        loss = None if closure is None else closure()
        with torch.no_grad():
            for group in self.param_groups:
                self._step_group(group["params"], group["lr"], group["betas"])
        return loss

    def _is_large(self, weight: Tensor) -> bool:
        return weight.dim() in self._DIMENSIONS and min(len(weight), math.prod(weight.shape[1:])) >= _MIN_SIDE

    def _step_group(self, parameters: Iterable[Tensor], lr: float, betas: tuple[float, float]) -> None:
        large: list[Tensor] = []
        small: list[Tensor] = []
        for parameter in parameters:
            if parameter.grad is None:
                continue
            is_large = self._is_large(parameter)
            state = self.state[parameter]
            if not state:
                state["exp_avg"] = torch.zeros_like(parameter)
                if not is_large:
                    state.update(exp_avg_sq=torch.zeros_like(parameter), step=torch.zeros((), device="cpu"))
            (large if is_large else small).append(parameter)
        if large:
            self._step_muon(large, LR_FACTOR * lr)
        self._step_adam(small, lr, betas)

    def _step_muon(self, weights: list[Tensor], lr: float) -> None:
        """As `compute_update`, but weights of one shape share their operators."""
        momenta = [self.state[weight]["exp_avg"] for weight in weights]
        torch._foreach_mul_(momenta, MOMENTUM)
        torch._foreach_add_(momenta, _list_grads(weights))
        for batch in _batch_equal_weights(weights):
            directions = torch.stack(_list_grads(batch))
            momenta = [self.state[weight]["exp_avg"] for weight in batch]
            torch._foreach_add_(directions.unbind(), momenta, alpha=MOMENTUM)
            updates = orthogonalise(directions.flatten(2)).reshape(directions.shape)
            torch._foreach_sub_(batch, updates.unbind(), alpha=lr)

    def _step_adam(self, weights: list[Tensor], lr: float, betas: tuple[float, float]) -> None:
        states = [self.state[weight] for weight in weights]
        adam(
            params=weights,
            grads=_list_grads(weights),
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


def _batch_equal_weights(weights: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    groups: dict[object, list[Tensor]] = defaultdict(list)
    for weight in weights:
        groups[weight.shape, weight.dtype, weight.device].append(weight)
    for group in groups.values():
        size = max(1, _MAX_BATCH_NUMEL // group[0].numel())
        for start in range(0, len(group), size):
            yield group[start : start + size]


def _list_grads(weights: Iterable[Tensor]) -> list[Tensor]:
    return [weight.grad for weight in weights if weight.grad is not None]
