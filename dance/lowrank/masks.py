"""The signs that a script masks a gradient before it is averaged, to prune or freeze a part of a tensor.

Zeros alone are no sign, because a ReLU and an embedding leave them too.
"""

from __future__ import annotations

from torch import Tensor

from dance.step_hooks import WeakHook

_SAMPLED_NUMEL = 1024
_MIN_PRUNED_SHARE = 1 / 32


def has_script_hook(*params: Tensor) -> bool:
    """Returns whether the script has a hook that may change the gradient of any of ``params``."""
    for param in params:
        for hooks in (param._backward_hooks, param._post_accumulate_grad_hooks):
            for hook in hooks.values() if hooks else ():
                if not isinstance(hook, WeakHook):
                    return True
    return False


def is_pruned(weights: Tensor, grad: Tensor | None = None) -> bool:
    """Returns whether a matrix has many zeros, at which ``grad`` is zero too, beside other weights."""
    if weights.ndim < 2 or weights.numel() == 0:
        return False
    is_zero = take_sample(weights) == 0
    is_still = is_zero if grad is None else is_zero & (take_sample(grad) == 0).to(is_zero.device)
    return bool(~is_zero.all() & (is_still.sum() >= _MIN_PRUNED_SHARE * len(is_still)))


def take_sample(values: Tensor, numel: int = _SAMPLED_NUMEL) -> Tensor:
    """Returns about ``numel`` evenly spaced elements. The stride is odd, so it seldom stays in one column."""
    return values.detach().flatten()[:: (values.numel() // numel) | 1]
