"""Finds the loss scale of a backward pass, whose sums must be comparable between steps and between sites.

A script does not hand its GradScaler to dance, and the gradients do not show it. So `GradScaler.scale` is
wrapped, once any BatchNorm sees all sites. A pass counts as scaled if that method was called after the latest
forward pass.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.amp.grad_scaler import GradScaler


class _LossScale:
    def __init__(self) -> None:
        self._plain_scale: Callable[..., Any] | None = None
        self._scaler: weakref.ref[GradScaler] | None = None
        self._value: Tensor | None = None

    def watch(self) -> None:
        """Wraps the method, if that is not done yet. The wrapper changes no result."""
        if self._plain_scale is not None:
            return
        plain_scale = self._plain_scale = GradScaler.scale

        @functools.wraps(plain_scale)
        def scale(scaler: GradScaler, outputs: Any) -> Any:
            self._scaler = weakref.ref(scaler) if scaler.is_enabled() else None
            self._value = None
            return plain_scale(scaler, outputs)

        GradScaler.scale = scale  # type: ignore[method-assign,assignment]

    def note_forward(self) -> None:
        self._scaler = None

    def read(self, like: Tensor) -> Tensor | None:
        """Returns the scale as a scalar on the device of ``like``, or None if this pass has none."""
        scaler = None if self._scaler is None else self._scaler()
        if scaler is None or self._plain_scale is None:
            return None
        if self._value is None or self._value.device != like.device:
            self._value = self._plain_scale(scaler, like.new_ones(()))
        return self._value


LOSS_SCALE = _LossScale()
