"""Detects gradient accumulation, so that the backward passes of one optimizer step can be undone together."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial

import torch
from torch.utils.hooks import RemovableHandle


class AccumulationDetector:
    """Detects whether a backward pass starts from cleared gradients or adds to existing ones.

    It must check just before the gradient of a parameter arrives: when DDP calls its hook, old and new
    gradients are one sum. Checking that parameter is not enough, because an optimizer may clear only the
    gradients of other parameters. So ``count_missing`` counts parameters without a gradient.
    """

    def __init__(self, count_missing: Callable[[], int]) -> None:
        self._count_missing = count_missing
        self._num_missing = 0  # when the last step ended
        self._parameter: weakref.ref[torch.Tensor] | None = None
        self._hook: RemovableHandle | None = None
        self._cleared: bool | None = None  # None: no gradient has arrived since the last call

    def starts_cleared(self, parameter: torch.Tensor) -> bool:
        """Returns whether gradients were cleared since the last call; True if unknown.

        From now on it watches ``parameter``, which should be one of those whose gradients arrive first.
        """
        were_cleared = self._cleared
        self._cleared = None
        if self._parameter is not None and self._parameter() is parameter:
            return True if were_cleared is None else were_cleared
        self._watch(parameter)
        return True

    def _watch(self, parameter: torch.Tensor) -> None:
        """Makes autograd call `check_gradients` just before it adds to the gradient of ``parameter``."""
        self.close()
        self._parameter = weakref.ref(parameter)
        # A leaf's AccumulateGrad node can be reached only through the graph of an operation on it.
        with torch.enable_grad():
            view_node = parameter.expand_as(parameter).grad_fn
        assert view_node is not None
        # The hook lives as long as this node, which DDP keeps alive.
        accumulator, _ = view_node.next_functions[0]
        assert accumulator is not None
        self._hook = accumulator.register_prehook(partial(_before_accumulation, weakref.ref(self)))

    def close(self) -> None:
        """Removes its hook from the parameter that it watches."""
        if self._hook is not None:
            self._hook.remove()

    def end_step(self) -> None:
        """Notes how many gradients are None; if more are None later, they were cleared."""
        self._num_missing = self._count_missing()

    def check_gradients(self) -> None:
        """Records whether gradients were cleared since the last step ended."""
        if self._cleared:
            return
        parameter = None if self._parameter is None else self._parameter()
        if parameter is None or parameter.grad is None or self._count_missing() > self._num_missing:
            self._cleared = True
        else:
            self._cleared = not parameter.grad.any()  # zero_grad(set_to_none=False) leaves zeros


def _before_accumulation(detector_ref: weakref.ref[AccumulationDetector], grads: object) -> None:
    """Runs as the pre-hook of autograd's node; the weak reference lets the detector be freed."""
    detector = detector_ref()
    if detector is not None:
        detector.check_gradients()
