"""Optimizers over a flat vector `theta` of all parameters, and a moving average of that vector."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.optim.adam import adam

from dance.gan.common.muon import LR_FACTOR, compute_update

# The positions in `BlockAdam.counts`.
_STEPS, _ROUNDS, _STEPS_IN_ROUND = range(3)

_MUON_MIN_SIDE = 32


@dataclass(frozen=True, kw_only=True)
class Rates:
    """Learning rate and decays; SGD takes beta1 as its momentum."""

    learning_rate: float
    beta1: float
    beta2: float
    epsilon: float = 1e-8


class Optimizer(ABC):
    """Moves a flat vector along a flat gradient. All state is in named tensors, which change in place."""

    def __init__(self, rates: Rates, **tensors: Tensor) -> None:
        self.rates = rates
        self._tensors = tensors

    @abstractmethod
    def step(self, theta: Tensor, gradient: Tensor, scale: float = 1.0) -> None:
        """Takes one step, with `scale` times the learning rate."""

    def end_round(self) -> None:  # noqa: B027  # most have nothing to do
        """Ends the round of a node that shares no second moments with others."""

    def reset(self) -> None:
        for tensor in self._tensors.values():
            tensor.zero_()

    def state_dict(self) -> dict[str, Tensor]:
        return dict(self._tensors)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        if set(state) != set(self._tensors):
            raise ValueError(f"optimizer state: expected {sorted(self._tensors)}, got {sorted(state)}")
        for name, tensor in self._tensors.items():
            tensor.copy_(state[name])


class BlockAdam(Optimizer):
    """Adam with ONE second moment per parameter tensor, shared by all nodes.

    The fixed point of local Adam under skewed data is not a stationary point of the joint loss; with a shared
    second moment it is.

    With g the gradient, j a tensor, t the local step and r the round:
        m = b1 m + (1 - b1) g;   theta_j -= lr * m_j / (1 - b1^t) / (sqrt(v_j / (1 - b2^r)) + eps)
    and, once per round, u_j = b2 v_j + (1 - b2) mean(g_j^2) over its steps; v_j = mean of u_j over nodes.
    v lags one round: round r uses the v that was shared after round r - 1, and round 0 the node's own u, so
    that sharing needs no additional phase. So does a round whose own squares are more than 1 / (1 - b2) times
    v_j: no step is then longer than Adam's longest, and a discriminator whose gradients had faded does not
    overshoot further with each round when they come back.

    A round is: `step` once or more, `local_second_moment`, then `set_second_moment` with the mean over nodes
    (or the own one).
    """

    def __init__(self, sizes: Sequence[int], rates: Rates, device: torch.device | None = None) -> None:
        self.sizes = list(sizes)
        self.m = torch.zeros(sum(sizes), device=device)
        self.v = torch.zeros(len(sizes), device=device)
        self.squares = torch.zeros(len(sizes), device=device)  # mean(g_j^2), summed over this round's steps
        self.counts = torch.zeros(3, dtype=torch.int64)  # steps, rounds, steps in this round
        self._count_increments = torch.tensor([1, 0, 1])
        self._numels = torch.tensor(self.sizes, dtype=torch.float32, device=device)
        super().__init__(rates, m=self.m, v=self.v, squares=self.squares, counts=self.counts)

    def step(self, theta: Tensor, gradient: Tensor, scale: float = 1.0) -> None:
        rates = self.rates
        self.counts += self._count_increments
        num_steps, num_rounds, steps_in_round = self.counts.tolist()
        first_moment = gradient  # Without momentum m is the gradient, which need not be copied.
        if rates.beta1:
            first_moment = self.m.lerp_(gradient, 1 - rates.beta1)
        squared_norms = [grad.dot(grad) for grad in torch.split(gradient, self.sizes)]
        self.squares += torch.stack(squared_norms) / self._numels

        v_hat = self.local_second_moment() / (1 - rates.beta2 ** (num_rounds + 1))
        if num_rounds:
            shared_v_hat = self.v / (1 - rates.beta2**num_rounds)
            spike_mask = self.squares / steps_in_round * (1 - rates.beta2) > shared_v_hat
            v_hat = torch.where(spike_mask, v_hat, shared_v_hat)
        denominator = v_hat.sqrt() + rates.epsilon
        step_sizes = scale * rates.learning_rate / (1 - rates.beta1**num_steps) / denominator
        parameters = torch.split(theta, self.sizes)
        moments = torch.split(first_moment, self.sizes)
        for parameter, moment, step_size in zip(parameters, moments, step_sizes.tolist(), strict=True):
            parameter.sub_(moment, alpha=step_size)

    def local_second_moment(self) -> Tensor:
        """Returns this node's next second moment u, one float32 per parameter tensor, to be averaged."""
        mean_square = self.squares / max(1, int(self.counts[_STEPS_IN_ROUND]))
        return self.rates.beta2 * self.v + (1 - self.rates.beta2) * mean_square

    def end_round(self) -> None:
        self.set_second_moment(self.local_second_moment())

    def set_second_moment(self, mean: Tensor) -> None:
        """Ends the round: every later step uses `mean`."""
        self.v.copy_(mean)
        self.squares.zero_()
        self.counts[_ROUNDS] += 1
        self.counts[_STEPS_IN_ROUND] = 0


class Adam(Optimizer):
    """Adam (Kingma and Ba 2015) over one flat vector, equal to torch.optim.Adam up to rounding."""

    def __init__(self, numel: int, rates: Rates, device: torch.device | None = None) -> None:
        self.m = torch.zeros(numel, device=device)
        self.v = torch.zeros(numel, device=device)
        self.count = torch.zeros(1, dtype=torch.int64)
        self._steps = torch.zeros((), device=device)  # the step count as torch's fused kernel needs it
        super().__init__(rates, m=self.m, v=self.v, count=self.count)

    def step(self, theta: Tensor, gradient: Tensor, scale: float = 1.0) -> None:
        self._steps.copy_(self.count[0])  # torch increments it
        self.count += 1
        adam(
            params=[theta],
            grads=[gradient],
            exp_avgs=[self.m],
            exp_avg_sqs=[self.v],
            max_exp_avg_sqs=[],
            state_steps=[self._steps],
            lr=scale * self.rates.learning_rate,
            beta1=self.rates.beta1,
            beta2=self.rates.beta2,
            eps=self.rates.epsilon,
            weight_decay=0.0,
            amsgrad=False,
            maximize=False,
            fused=True,
        )


class Muon(Adam):
    """Muon (Jordan et al. 2024) for weights of at least 32 x 32, as (outputs, the rest); Adam for all others.

    Such a weight moves along its orthogonalised Nesterov momentum, by ten times the learning rate.
    """

    def __init__(
        self, shapes: Sequence[torch.Size], rates: Rates, device: torch.device | None = None
    ) -> None:
        self.shapes = shapes
        self.sizes = [shape.numel() for shape in shapes]
        super().__init__(sum(self.sizes), rates, device)
        self.momentum = torch.zeros_like(self.m)
        self._tensors["momentum"] = self.momentum

    def step(self, theta: Tensor, gradient: Tensor, scale: float = 1.0) -> None:
        adam_gradient = gradient.clone()
        weights = torch.split(theta, self.sizes)
        grads = torch.split(adam_gradient, self.sizes)
        momenta = torch.split(self.momentum, self.sizes)
        for shape, weight, grad, momentum in zip(self.shapes, weights, grads, momenta, strict=True):
            if len(shape) < 2:
                continue
            num_rows = shape[0]
            num_columns = len(weight) // num_rows
            if min(num_rows, num_columns) < _MUON_MIN_SIDE:
                continue
            update = compute_update(grad.view(num_rows, -1), momentum.view(num_rows, -1))
            weight.sub_(update.view(-1), alpha=LR_FACTOR * scale * self.rates.learning_rate)
            grad.zero_()  # Adam then leaves this weight alone.
        super().step(theta, adam_gradient, scale)


class Sgd(Optimizer):
    """Gradient descent with momentum beta1 (0: plain)."""

    def __init__(self, numel: int, rates: Rates, device: torch.device | None = None) -> None:
        self.m = torch.zeros(numel, device=device)
        super().__init__(rates, m=self.m)

    def step(self, theta: Tensor, gradient: Tensor, scale: float = 1.0) -> None:
        self.m.mul_(self.rates.beta1).add_(gradient)
        theta.sub_(self.m, alpha=scale * self.rates.learning_rate)


def make_optimizer(
    name: str, sizes: Sequence[int], rates: Rates, device: torch.device | None = None
) -> Optimizer:
    """Returns the optimizer of that name for parameter tensors of these sizes on `device` (None: the CPU).

    Its step counters stay on the CPU, where every step reads them.
    """
    if name == "block-adam":
        return BlockAdam(sizes, rates, device)
    if name == "adam":
        return Adam(sum(sizes), rates, device)
    if name == "sgd":
        return Sgd(sum(sizes), rates, device)
    raise ValueError(f"optimizer: unknown {name!r}; choose block-adam, adam or sgd")


def compute_lr_scale(round_index: int, decay_rounds: int) -> float:
    """Returns a learning rate's factor: it falls linearly from 1 to 0 in `decay_rounds` (0: stays 1)."""
    return max(0.0, 1.0 - round_index / decay_rounds) if decay_rounds else 1.0


class Ema:
    """The exponential moving average of a flat vector, started at its first value.

    After t rounds the decay of a round is at most (1 + t) / (10 + t), as in TensorFlow's
    ExponentialMovingAverage, so that a short run averages its last tenth and not its first rounds.
    """

    def __init__(self, theta: Tensor, decay: float) -> None:
        self.decay = decay
        self.average = theta.clone()
        self._rounds = torch.zeros(1, dtype=torch.int64)

    @property
    def rounds(self) -> int:
        return int(self._rounds)

    def update(self, theta: Tensor, rounds: int = 1) -> None:
        """Adds `theta` as the value of the last `rounds` rounds."""
        self._rounds += rounds
        total_rounds = int(self._rounds)
        decay = min(self.decay, (1 + total_rounds) / (10 + total_rounds))
        self.average.lerp_(theta.to(self.average.device), 1 - decay**rounds)

    def state_dict(self) -> dict[str, Tensor]:
        return {"average": self.average, "rounds": self._rounds}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self.average.copy_(state["average"])
        self._rounds.copy_(state["rounds"])
