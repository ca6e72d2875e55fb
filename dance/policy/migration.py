"""Converts the states of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.bandwidth import LinkMeter


class FormerPart:
    """Takes the attributes of a pickled part of a `GroupModel`, up to version 0.13."""


def convert_policy(state: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the state of any `Policy`."""
    return {"round": 0, **state}


def convert_model(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Takes the state of a `GroupModel`. Up to version 0.13 it had two meters; the later one is believed."""
    if "link" in state:
        return state
    meter = LinkMeter()
    meter.load_state_dict(max(state["direct"], state["compressed"], key=lambda part: part["at"])["meter"])
    estimate = meter.estimate()
    return {
        "link": estimate and {"rate_mbps": estimate.rate_mbps, "latency_s": estimate.latency_s},
        "first_link": None,
        "source": "belief",
        "path": state.get("path"),
        "speeds": [],
        "meter": LinkMeter().state_dict(),
        "records": [],
    }


def convert_pickled_model(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the state of a `GroupModel` that was pickled up to version 0.13."""
    names = {True: "direct", False: "compressed"}
    parts = attributes["_transports"]
    return {names[key]: {"at": part.at, "meter": part.meter.state_dict()} for key, part in parts.items()}


def convert_decision(state: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the fields of a `DecisionState`, of which version 0.2 had another name for one."""
    fields = {"switched_to_finer" if name == "rose" else name: value for name, value in state.items()}
    return {name: value for name, value in fields.items() if name not in ("agreed", "regime")}  # up to 0.13
