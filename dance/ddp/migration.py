"""Converts the snapshots of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from dance.codecs.feedback import ErrorFeedback
from dance.ddp.buckets import is_permuted


def convert_snapshot(entries: Mapping[str, Any]) -> dict[str, Any]:
    """The policy's state was stored bare, and version 0.1 had residuals in the order of memory."""
    policy = entries["policy"]
    if isinstance(policy, Mapping):
        policy = (policy,)
    return {"by_shape": False, **entries, "policy": policy}


def order_by_shape(residuals: ErrorFeedback, parameters: Mapping[str, torch.Tensor]) -> None:
    """Brings such residuals into the order of their shapes. It needs the model, which may be bound later."""
    snapshot = residuals.state_dict()
    for name, residual in snapshot["residuals"].items():
        param = parameters[name]
        if is_permuted(param):
            flat_residual = residual.view(-1)
            flat_residual.copy_(flat_residual.as_strided(param.shape, param.stride()).reshape(-1))
    residuals.load_state_dict(snapshot)
