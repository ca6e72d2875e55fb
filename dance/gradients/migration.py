"""Converts the snapshots of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.base.snapshot import unwrap_snapshot


def convert_replicated(entries: Mapping[str, Any]) -> Any:
    """Takes those of DDP. The policy's state was stored bare, and up to 0.13 residuals could be in bfloat16.

    Version 0.1 had residuals in the order of memory, which `dance.ddp.migration` changes with the model.
    """
    policy = entries["policy"]
    if isinstance(policy, Mapping):
        policy = (policy,)
    feedback = unwrap_snapshot(entries["residuals"])
    feedback["residuals"] = {name: residual.float() for name, residual in feedback["residuals"].items()}
    return {"by_shape": False, **entries, "policy": policy, "residuals": feedback}
