"""Converts the states of releases up to 0.13, in which `LocalSGD` averaged the networks, on loading."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from dance.base.snapshot import unwrap_snapshot


def convert_mean(state: Mapping[str, Any], part_sizes: Sequence[int]) -> Mapping[str, Any]:
    """Returns the state of a `Mean`. Each part that had travelled had a residual; before 0.7 all had one."""
    if "local" not in state:
        return state
    feedback = unwrap_snapshot(state["local"])["feedback"]
    residuals = {} if feedback is None else unwrap_snapshot(feedback)["residuals"]
    residual = residuals.get("weights")
    if residual is None:
        residual = torch.zeros(sum(part_sizes), dtype=torch.float32, device="cpu")
        for index, part in enumerate(torch.split(residual, list(part_sizes))):
            part.copy_(residuals.get(f"weights_{index:05}", part))
    is_moving = torch.ones(len(part_sizes), dtype=torch.float32, device="cpu")
    return {"shared": {"is_moving": is_moving, **state["shared"]}, "residual": residual}
