"""`DeferredHooks`: a parameter's hooks get the mean gradient of all sites, also from separate graphs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor


class DeferredHooks:
    """Sums the gradients of hooked parameters aside, for each backward pass of the script."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._parameters = [parameter for parameter in parameters if _list_hook_tables(parameter)]
        self._sums: dict[int, dict[Tensor, Tensor]] = {}

    @contextmanager
    def collect(self, pass_index: int) -> Iterator[None]:
        """Adds the gradients of a block to the sums of that pass, and runs no hook."""
        sums = self._sums.setdefault(pass_index, {})
        with ExitStack() as stack:
            for parameter in self._parameters:
                stack.callback(setattr, parameter, "grad", parameter.grad)
                parameter.grad = sums.get(parameter)
                for hooks in _list_hook_tables(parameter):
                    stack.callback(hooks.update, hooks.copy())
                    hooks.clear()
            yield
            for parameter in self._parameters:
                if parameter.grad is not None:
                    sums[parameter] = parameter.grad

    def release(self, before: float = math.inf) -> None:
        """Moves the sums of the passes ``before`` that index through the hooks, and into the gradients."""
        for pass_index in sorted(index for index in self._sums if index < before):
            sums = self._sums.pop(pass_index)
            parameters = [parameter for parameter in sums if parameter.requires_grad]
            if parameters:
                torch.autograd.backward(parameters, [sums[parameter] for parameter in parameters])


def _list_hook_tables(parameter: Tensor) -> list[dict[int, Callable[[Tensor], Tensor | None]]]:
    return [hooks for hooks in (parameter._backward_hooks, parameter._post_accumulate_grad_hooks) if hooks]
