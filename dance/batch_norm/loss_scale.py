"""Finds the loss scale of a backward pass, whose sums must be comparable between steps and between sites.

A script does not hand its GradScaler to dance, and the gradients do not show it. So `GradScaler.scale` is
wrapped while any BatchNorm sees all sites. A pass counts as scaled if that method was called after the latest
forward pass.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from dance.base.patching import PatchSet, SharedPatch


class _LossScale:
    def __init__(self) -> None:
        self._patch = SharedPatch(self._wrap_scale)
        self._plain_scale: Callable[..., Any] = GradScaler.scale
        self._scaler: weakref.ref[GradScaler] | None = None
        self._value: Tensor | None = None

    def watch(self, watcher: object) -> None:
        """Wraps the method until all watchers are released. The wrapper changes no result."""
        self._patch.acquire(watcher)

    def release(self, watcher: object) -> None:
        """Restores the method after the last watcher."""
        self._patch.release(watcher)

    def _wrap_scale(self, patches: PatchSet) -> None:
        self._plain_scale = GradScaler.scale
        patches.wrap(GradScaler, "scale", self._note_scale)

    def _note_scale(self, original: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
        self._scaler = weakref.ref(scaler) if scaler.is_enabled() else None
        self._value = None
        return original(scaler, outputs)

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
