"""Converts the states of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_LATER_TRANSPORT_ENTRIES = {"coding_s": 0.0, "read_changes": 0, "is_read": False, "deviation": 0.0}


def convert_policy(state: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the state of any `Policy`."""
    return {"round": 0, **state}


def convert_model(state: Mapping[str, Any]) -> Any:
    """Takes the state of a `GroupModel`."""
    transports = {name: _LATER_TRANSPORT_ENTRIES | state[name] for name in ("direct", "compressed")}
    return {"path": None, **state, **transports}


def convert_decision(state: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the fields of a `DecisionState`, of which version 0.2 had another name for one."""
    return {"switched_to_finer" if name == "rose" else name: value for name, value in state.items()}
