"""Converts the states of earlier releases on loading, so that the roles know only the present form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_LATER_SETTINGS = {
    "method": "auto",
    "batch_norm": "auto",
    "without": "",
    "pipeline": None,
    "patience_s": None,
}
_FIRST_JOINING = {"joins_calls": True, "has_joined_calls": False}


def convert_checkpoint(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the stored fields of a `Checkpoint`."""
    settings = fields["settings"]
    role = _convert_role(fields["role"])
    if settings.get("pipeline") is not None and "patience_s" not in settings:
        _pin_joining(role)
    return {**fields, "settings": _LATER_SETTINGS | settings, "role": role}


def convert_gan_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Takes a result of `AttachedGan.state_dict`, which gained these keys in versions 0.6 and 0.7."""
    return {"batch_counts": {}, "method": {}, **state, "role": _convert_role(state.get("role", {}))}


def _convert_role(state: Mapping[str, Any]) -> dict[str, Any]:
    role = dict(state)
    if "gossip" in role:
        role.setdefault("mean", None)  # since 0.6
        role.setdefault("norms", None)  # since 0.7
    if role.get("gossip"):
        role["gossip"] = {"moving": [], **role["gossip"]}
    if "training" in role:
        role["training"] = {"batch_norm": None, **role["training"]}  # since 0.7
    if "joining" in role:
        role["joining"] = {"is_pinned": False, **role["joining"]}  # since 0.11
    if "velocity" in role and "rhythm" not in role:  # since 0.10
        role["rhythm"] = (1, 0)
        _pin_joining(role)
    return role


def _pin_joining(role: dict[str, Any]) -> None:
    """A pipeline of version 0.9 had no rules that part the sites' batches, and continues without them."""
    role["joining"] = {**role.get("joining", _FIRST_JOINING), "is_pinned": True}
