"""Converts the states of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def convert_division(state: Mapping[str, Any]) -> Any:
    """Takes a `DivisionState`."""
    return {"index": 0, "ending_stage": None, **state}


def convert_node(state: Mapping[str, Any], node: int) -> Any:
    """Takes a `WorkerState`. Up to version 0.13, `attach` stored only the lockstep of ``node``."""
    if "lockstep" in state:
        return state
    data = {"epoch": 0, "size": 0, "num_columns": 1, "queues": {}, "appetites": {}}
    return {"node": node, "data": data, "lockstep": state}
