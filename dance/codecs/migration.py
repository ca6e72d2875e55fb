"""Converts the snapshots and pickles of error feedback from earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_UNNAMED_ENTRIES = {
    "residuals": "unnamed_residual",
    "velocities": "unnamed_velocity",
    "steps": "unnamed_steps",
}


def convert_slots(slots: Mapping[str | None, Any], snapshot: Mapping[str, Any], entry: str) -> dict[Any, Any]:
    """Takes the ``slots`` of one ``entry`` of a snapshot, beside which the slot without a key was stored."""
    if _UNNAMED_ENTRIES[entry] in snapshot:
        slots = {**slots, None: snapshot[_UNNAMED_ENTRIES[entry]]}
    return _name_unnamed(slots)


def convert_pickle(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the attributes of an `ErrorFeedback`."""
    slots = {name: _name_unnamed(attributes[name]) for name in ("_residuals", "_velocities", "_steps")}
    return {"_empty": set(), **attributes, **slots}


def _name_unnamed(slots: Mapping[str | None, Any]) -> dict[Any, Any]:
    """Gives what was stored without a key the key "", with which stochastic codecs draw the same noise."""
    named_slots = dict(slots)
    if None in slots:
        named_slots["unnamed" if "" in slots else ""] = named_slots.pop(None)
    return named_slots
