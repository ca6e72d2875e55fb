"""Converts the snapshots of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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


def convert_sharded(entries: Mapping[str, Any], names: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Takes those of FSDP2, and the ``names`` in each message. Up to 0.13, two tuples held most entries."""
    converted = {key: value for key, value in entries.items() if key not in ("shards", "habits")}
    if "shards" in entries:
        mesh, low_rank, look_ahead = entries["shards"]
        converted |= {"mesh": mesh, "low_rank": (low_rank,), "look_ahead": (look_ahead,)}
    if "habits" in entries:
        mesh, discards, masked_keys = entries["habits"]
        masked = tuple(name for key in masked_keys for name in names.get(key, ()))
        converted |= {"mesh": mesh, "discards": (discards,), "masked": masked}
    return converted


def convert_averager(state: Mapping[str, Any]) -> Any:
    """Takes the shared state of a group of parameters in a run with members."""
    return {"loss_scale": None, "fine_rounds": 0, **state}
