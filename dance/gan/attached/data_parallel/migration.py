"""Converts the snapshots of `LocalSGD` before version 0.7, which had the weights as a whole, on loading."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from dance.base.snapshot import unwrap_snapshot
from dance.gan.attached.data_parallel.weight_parts import WHOLE


def divide_snapshot(
    snapshot: Mapping[str, Any], numels: Mapping[str, int], save: Callable[[], Mapping[str, Any]]
) -> Mapping[str, Any]:
    """Returns ``snapshot`` for the parts that have these ``numels``; ``save`` makes a snapshot of those."""
    state = unwrap_snapshot(snapshot)
    if WHOLE in numels or WHOLE not in state["start"]:
        return snapshot
    own = unwrap_snapshot(save())
    state["start"] = _divide(state["start"], numels)
    state["trained"] = list(numels) if state.get("trained") else []
    state["weights"] = {"digests": {}}
    state["outer_optimizer"] = own["outer_optimizer"]  # it has no momentum to keep
    if state["feedback"] is not None:
        feedback = unwrap_snapshot(state["feedback"])
        feedback["residuals"] = _divide(feedback["residuals"], numels)
        feedback["steps"] = dict.fromkeys(numels, feedback.get("steps", {}).get(WHOLE, 0))
        feedback["owed"] = tuple(feedback["residuals"])
        state["feedback"] = feedback
    return state


def _divide(tensors: Mapping[str, Tensor], numels: Mapping[str, int]) -> dict[str, Tensor]:
    if WHOLE not in tensors:
        return {}
    return dict(zip(numels, torch.split(tensors[WHOLE], list(numels.values())), strict=True))
