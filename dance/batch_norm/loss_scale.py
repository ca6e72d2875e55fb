"""Finds the loss scale of a backward pass, whose sums must be comparable between steps and between sites.

A script does not hand its GradScaler to dance, and the gradients do not show it. So `GradScaler.scale` is
wrapped while any BatchNorm sees all sites. A pass counts as scaled if that method was called after the latest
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
        self._watchers: weakref.WeakSet[object] = weakref.WeakSet()
        self._plain_scale: Callable[..., Any] = GradScaler.scale
        self._wrapper: Callable[..., Any] | None = None
        self._scaler: weakref.ref[GradScaler] | None = None
        self._value: Tensor | None = None

    def watch(self, watcher: object) -> None:
        """Wraps the method until all watchers are released. The wrapper changes no result."""
        self._watchers.add(watcher)
        if self._wrapper is not None:
            return
        plain_scale = self._plain_scale = GradScaler.scale

        @functools.wraps(plain_scale)
        def scale(scaler: GradScaler, outputs: Any) -> Any:
            self._scaler = weakref.ref(scaler) if scaler.is_enabled() else None
            self._value = None
            return plain_scale(scaler, outputs)

        GradScaler.scale = self._wrapper = scale  # type: ignore[method-assign,assignment]

    def release(self, watcher: object) -> None:
        """Restores the method after the last watcher, unless that would remove a wrapper around ours."""
        self._watchers.discard(watcher)
        if not self._watchers and GradScaler.scale is self._wrapper:
            GradScaler.scale = self._plain_scale  # type: ignore[method-assign]
            self._wrapper = None

    def note_forward(self) -> None:
        self._scaler = None

    def read(self, like: Tensor) -> Tensor | None:
        """Returns the scale as a scalar on the device of ``like``, or None if this pass has none."""
        scaler = None if self._scaler is None else self._scaler()
        if scaler is None:
            return None
        if self._value is None or self._value.device != like.device:
            self._value = self._plain_scale(scaler, like.new_ones(()))
        return self._value


LOSS_SCALE = _LossScale()
