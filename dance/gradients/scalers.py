"""Finds a script's GradScaler when it steps an optimizer, and reads the loss scale."""

from __future__ import annotations

import traceback
from collections.abc import Iterable

from torch.amp.grad_scaler import GradScaler


def find_stepping_scaler() -> GradScaler | None:
    """Returns the enabled scaler that has called the present step of an optimizer, for a hook of that step.

    A scaler has no hooks and leaves no reference in the optimizer, so only the stack shows it.
    """
    for frame, _ in traceback.walk_stack(None):
        owner = frame.f_locals.get("self") if frame.f_code.co_name == "step" else None
        if isinstance(owner, GradScaler) and owner.is_enabled():
            return owner
    return None


def read_loss_scale(scalers: Iterable[GradScaler]) -> float | None:
    """Returns the scale of the next gradients; None unless there is exactly one scaler."""
    candidates = list(scalers)
    return candidates[0].get_scale() if len(candidates) == 1 else None
