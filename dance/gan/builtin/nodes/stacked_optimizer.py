"""The optimizers of several nodes as one, over matrices that have a row per node.

`theta` (N, P) holds the flattened parameters of N nodes. Each parameter tensor is a block of its columns.
The steps are those of the classes in optimizers.py, with the same names for their state.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from dance.gan.builtin.nodes.optimizers import Adam, BlockAdam, Optimizer, Rates, Sgd, detect_spikes

State = dict[str, Tensor]


class StackedOptimizer:
    """Steps like several optimizers of one kind, up to rounding.

    A node keeps its own optimizer, whose state becomes a row here: both read and write the same numbers.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        classes = {type(optimizer) for optimizer in optimizers}
        if len(classes) > 1 or not classes <= _STEP_FUNCTIONS.keys():
            names = sorted(optimizer_class.__name__ for optimizer_class in classes)
            raise ValueError(f"stack: cannot step {names} together; use --stack off")
        self.rates = optimizers[0].rates
        self._step = _STEP_FUNCTIONS[classes.pop()]
        states = [optimizer.state_dict() for optimizer in optimizers]
        self._state: State = {}
        for name in states[0]:
            self._state[name] = torch.stack([state[name] for state in states])
        for row, optimizer in enumerate(optimizers):
            optimizer.move_to({name: matrix[row] for name, matrix in self._state.items()})

    def step(self, theta: Tensor, first_row: int, grads: Sequence[Tensor], scale: float = 1.0) -> None:
        """Updates n rows of `theta` from `first_row` on, in place, with `scale` times the learning rate.

        `grads` has a gradient (n, ...) for each parameter tensor, in the order of their columns.
        """
        num_rows = len(grads[0])
        rows = slice(first_row, first_row + num_rows)
        state = {name: matrix[rows] for name, matrix in self._state.items()}
        # These are the step counters of block Adam or of Adam; SGD has none.
        counts = state.get("counts", state.get("count"))
        if counts is None or (counts == counts[0]).all():
            flat_grads = [grad.flatten(1) for grad in grads]
            self._step(self.rates, state, theta[rows], flat_grads, scale)
            return
        # Only some optimizers were reset, as by a swap of MD-GAN, so each needs its own bias correction.
        for row in range(num_rows):
            self.step(theta, first_row + row, [grad[row : row + 1] for grad in grads], scale)


def _split_by_parameter(grads: Sequence[Tensor], *matrices: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yields the gradient of each parameter tensor, followed by its block of columns in each matrix."""
    sizes = [grad.shape[1] for grad in grads]
    blocks_by_matrix = [torch.split(matrix, sizes, 1) for matrix in matrices]
    return zip(grads, *blocks_by_matrix, strict=True)


def _step_block_adam(
    rates: Rates, state: State, theta: Tensor, grads: Sequence[Tensor], scale: float
) -> None:
    """Takes a step of Adam with one second moment v per parameter tensor.

    v is updated elsewhere, once per round of several steps. "squares" sums the round's mean squares so far.
    """
    state["counts"] += torch.tensor([1, 0, 1])  # steps, rounds, steps in this round
    num_steps, num_rounds, steps_in_round = state["counts"][0].tolist()
    step_squares = [torch.linalg.vector_norm(grad, dim=1).square() / grad.shape[1] for grad in grads]
    state["squares"] += torch.stack(step_squares, 1)
    mean_squares = state["squares"] / steps_in_round
    # In round 0, and where gradients grow suddenly, a node's own squares count at once, as in `BlockAdam`.
    v_hat = mean_squares
    if num_rounds:
        local_v = rates.beta2 * state["v"] + (1 - rates.beta2) * mean_squares
        local_v_hat = local_v / (1 - rates.beta2 ** (num_rounds + 1))
        shared_v_hat = state["v"] / (1 - rates.beta2**num_rounds)
        v_hat = torch.where(detect_spikes(mean_squares, shared_v_hat, rates), local_v_hat, shared_v_hat)
    step_sizes = scale * rates.learning_rate / (1 - rates.beta1**num_steps) / (v_hat.sqrt() + rates.epsilon)
    blocks = _split_by_parameter(grads, theta, state["m"])
    for (grad, parameter, m), step_size in zip(blocks, step_sizes.T, strict=True):
        first_moment = grad
        if rates.beta1:
            first_moment = m.mul_(rates.beta1).add_(grad, alpha=1 - rates.beta1)
        parameter.addcmul_(first_moment, step_size[:, None], value=-1)


def _step_adam(rates: Rates, state: State, theta: Tensor, gradients: Sequence[Tensor], scale: float) -> None:
    state["count"] += 1
    num_steps = int(state["count"][0])
    for grad, parameter, m, v in _split_by_parameter(gradients, theta, state["m"], state["v"]):
        m.mul_(rates.beta1).add_(grad, alpha=1 - rates.beta1)
        v.mul_(rates.beta2).addcmul_(grad, grad, value=1 - rates.beta2)
        denominator = v.sqrt().div_(math.sqrt(1 - rates.beta2**num_steps)).add_(rates.epsilon)
        parameter.addcdiv_(m, denominator, value=-scale * rates.learning_rate / (1 - rates.beta1**num_steps))


def _step_sgd(rates: Rates, state: State, theta: Tensor, gradients: Sequence[Tensor], scale: float) -> None:
    for grad, parameter, m in _split_by_parameter(gradients, theta, state["m"]):
        m.mul_(rates.beta1).add_(grad)
        parameter.sub_(m, alpha=scale * rates.learning_rate)


_STEP_FUNCTIONS: dict[type[Optimizer], Callable[[Rates, State, Tensor, Sequence[Tensor], float], None]] = {
    BlockAdam: _step_block_adam,
    Adam: _step_adam,
    Sgd: _step_sgd,
}
