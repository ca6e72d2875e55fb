"""The two ways in which one step of an optimizer leaves the weights ``length`` updates ahead.

If x are the optimizer's own weights and u is their last update, the model holds y = x + length * u.
So a step moves y by (1 + length) * u, minus length times the u before it.
Both classes take one parameter group: `begin` once its gradients exist, and `finish` after the step.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch.optim import Optimizer

# Of the learning rate, by which a stored update grows with it. Not all of an update need be proportional to
# the rate: an optimizer may clip the weights, and a tiny update is mostly rounding.
_MAX_RISE = 2.0


def get_local_weights(param: torch.Tensor) -> torch.Tensor:
    """Returns this rank's elements of a parameter, as a tensor whose changes autograd does not see."""
    local: torch.Tensor = param.detach().to_local() if hasattr(param, "to_local") else param  # type: ignore[attr-defined]
    return local.data


class MixedStep:
    """A step of Adam, of which ``share = length * (1 - beta1) / beta1`` has no momentum.

    That is the same move (quasi-hyperbolic Adam, Ma and Yarats 2019). The gradient is mixed into the momentum
    before the step, and taken out after it. So only Adam's own kernel rounds the weights.
    """

    def __init__(self, adam: Optimizer, params: Iterable[torch.Tensor], share: float) -> None:
        self._adam = adam
        self._params = params
        self._share = share
        self._momenta: list[torch.Tensor] = []
        self._grads: list[torch.Tensor] = []

    def shift(self, sign: int) -> None:
        """Does nothing: Adam's step does not depend on where the weights are."""

    def begin(self) -> None:
        for param in self._params:
            state = self._adam.state.get(param)
            if state and param.grad is not None:
                self._momenta.append(state["exp_avg"])
                self._grads.append(param.grad)
        if not self._momenta:
            return
        grad_scale = getattr(self._adam, "grad_scale", None)  # a fused step unscales the gradients itself
        if grad_scale is None:
            torch._foreach_lerp_(self._momenta, self._grads, self._share)
        else:
            torch._foreach_mul_(self._momenta, 1.0 - self._share)
            torch._foreach_add_(self._momenta, self._grads, alpha=self._share / float(grad_scale))

    def finish(self) -> None:
        if self._momenta:
            torch._foreach_lerp_(self._momenta, self._grads, self._share / (self._share - 1.0))


class BufferedStep:
    """A step of any optimizer, which is shown its own weights x, in case it keeps a copy of them.

    ``updates`` has ``length`` times each parameter's last update, divided by the learning rate. Like a
    momentum, it counts for less after the rate has fallen. During the step the buffer holds the old weights.
    ``rates`` has the learning rates of those updates, if they are known.
    """

    def __init__(
        self,
        updates: dict[str, torch.Tensor],
        rates: dict[str, float],
        params: Mapping[str, torch.Tensor],
        *,
        length: float,
        lr: float,
    ) -> None:
        self._updates = updates
        self._rates = rates
        self._params = params
        self._length = length
        self._lr = lr
        self._weights = {name: get_local_weights(param) for name, param in params.items()}
        self._old_weights: dict[str, torch.Tensor] = {}
        for name, weights in self._weights.items():  # the model may have moved, or a file was loaded
            update = updates.pop(name, None)
            if update is not None and update.shape == weights.shape:
                updates[name] = update.to(weights)
                self._limit_rise(name)

    def _limit_rise(self, name: str) -> None:
        rise = self._lr / self._rates.get(name, self._lr)
        if rise > _MAX_RISE:
            self._updates[name] *= _MAX_RISE / rise
            self._rates[name] = self._lr / _MAX_RISE

    def shift(self, sign: int) -> None:
        """Moves the weights ahead for a ``sign`` of 1, and back for -1."""
        weights = [tensor for name, tensor in self._weights.items() if name in self._updates]
        updates = [self._updates[name] for name in self._weights if name in self._updates]
        if weights:
            torch._foreach_add_(weights, updates, alpha=sign * self._lr)

    def begin(self) -> None:
        for name, weights in self._weights.items():
            if self._params[name].grad is not None and name not in self._old_weights:
                buffer = self._updates.pop(name, None)
                self._old_weights[name] = weights.clone() if buffer is None else buffer.copy_(weights)

    def finish(self) -> None:
        if self._old_weights:
            buffers = list(self._old_weights.values())
            torch._foreach_sub_(buffers, [self._weights[name] for name in self._old_weights])
            torch._foreach_mul_(buffers, -self._length / self._lr)
            self._updates.update(self._old_weights)
            self._rates.update(dict.fromkeys(self._old_weights, self._lr))
        self.shift(1)
