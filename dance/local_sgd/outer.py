"""The outer step, whose gradient is the mean of the ranks' pseudo-gradients.

By default it depends on the codec. A sparse codec sends a small part of an update and leaves the rest in the
residual. On non-IID data a stale residual pulls the model back towards an old update of one rank, so
residuals decay. The decayed part would be missing from the outer steps, so their learning rate is raised.

The *ratio* of a sparse codec is the share of the elements that it sends.

The default has no momentum, which hurts in short rounds and with most codecs (``python -m
benchmarks.trainer_quality --ways line momentum``). The arithmetic is unfused, or different CPUs would drift
apart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import torch

from dance.codecs import Codec
from dance.codecs.sparse import Dgc, TopK
from dance.distributed.groups.model_tensors import group_by_size

GROUP_NBYTES = 1 << 18  # bytes of tensors in one foreach call; intermediate results take as much memory
_DECAY = 0.95
_MAX_EXTRA_RATE = 1.0  # reached at a ratio of 1/128; sparser codecs would need more, but are too noisy
_UNIT_RATE_SPARSITY = 128.0  # with the default decay, a ratio of 1/128 adds 1 to the rate


class OuterSGD(torch.optim.Optimizer):
    """SGD with Nesterov momentum; the defaults are DiLoCo's. lr=1, momentum=0 is plain averaging.

        buffer = momentum * buffer + gradient;  parameter -= lr * (gradient + momentum * buffer)

    Equal inputs give equal bits on all machines, because every operation is rounded separately. torch's SGD
    fuses multiplications and additions where the CPU can, so that ranks on different machines drift apart.
    """

    def __init__(
        self,
        params: Iterable[torch.Tensor],
        lr: float = 0.7,
        momentum: float = 0.9,
        nesterov: bool = True,
    ) -> None:
        if not lr > 0.0 or not 0.0 <= momentum < 1.0:
            raise ValueError(f"OuterSGD: expected lr above 0 and momentum in [0, 1), got {lr} and {momentum}")
        super().__init__(params, {"lr": lr, "momentum": momentum, "nesterov": nesterov})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        """Changes the parameters that have a gradient, in place."""
        assert closure is None
        for group in self.param_groups:
            params_with_grads = [param for param in group["params"] if param.grad is not None]
            for params in group_by_size(params_with_grads, GROUP_NBYTES):
                grads = [param.grad for param in params if param.grad is not None]
                buffers = [self.momentum_buffer(param) for param in params] if group["momentum"] else []
                torch._foreach_sub_(params, compute_steps(grads, buffers, group))

    def momentum_buffer(self, parameter: torch.Tensor) -> torch.Tensor:
        """Returns the momentum of ``parameter``, which starts as zeros."""
        state = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        buffer: torch.Tensor = state["momentum_buffer"]
        return buffer


def compute_steps(
    gradients: list[torch.Tensor], buffers: list[torch.Tensor], settings: Mapping[str, Any]
) -> list[torch.Tensor]:
    """Returns the updates that `OuterSGD` subtracts, and advances the momentum ``buffers`` in place."""
    updates = gradients
    momentum = settings["momentum"]
    if momentum:
        torch._foreach_mul_(buffers, momentum)
        torch._foreach_add_(buffers, gradients)
        updates = buffers
        if settings["nesterov"]:
            updates = list(torch._foreach_mul(buffers, momentum))
            torch._foreach_add_(updates, gradients)
    if settings["lr"] != 1.0:
        updates = list(torch._foreach_mul(updates, settings["lr"]))
    return updates


def rebind(
    optimizer: torch.optim.Optimizer,
    old_params: Mapping[str, torch.Tensor],
    new_params: Mapping[str, torch.Tensor],
) -> None:
    """Makes ``optimizer`` step ``new_params`` instead of its present parameters.

    One whose name is in ``old_params`` takes over that tensor's group and state. Others join the first group.
    """
    states = {}
    for name, old_param in old_params.items():
        if old_param in optimizer.state:
            states[new_params[name]] = optimizer.state[old_param]
    optimizer.state.clear()
    optimizer.state.update(states)

    group_by_param = {}
    for group in optimizer.param_groups:
        for param in group["params"]:
            group_by_param[param] = group
        group["params"] = []
    for name, param in new_params.items():
        group = group_by_param.get(old_params.get(name), optimizer.param_groups[0])
        group["params"].append(param)


def choose_decay(codec: Codec) -> float:
    """Returns the part of a residual that the next round adds to its input."""
    return _DECAY if isinstance(codec, (TopK, Dgc)) else 1.0


def choose_outer_rate(codec: Codec, decay: float, hops: int = 1) -> float:
    """Returns the outer learning rate at which a constant update is applied in full despite the decay.

    With the decay of 0.95 that is 1 + 1 / (128 ratio), and as much more for the second of two ``hops``, in
    which the sum is encoded again. It fits normal and heavier-tailed changes within a tenth for each hop, for
    ratios from 1/64 to 1/4.
    """
    if not isinstance(codec, (TopK, Dgc)):
        return 1.0
    extra_rate = (1.0 - decay) / (1.0 - _DECAY) / (_UNIT_RATE_SPARSITY * codec.ratio)
    return 1.0 + hops * min(_MAX_EXTRA_RATE, extra_rate)


averaging = partial(OuterSGD, lr=1.0, momentum=0.0)
"""The outer optimizer of plain local SGD: all ranks continue from the mean of the parameters."""

diloco = OuterSGD
"""The outer optimizer of DiLoCo (Douillard et al. 2023), for precise dense codecs."""
