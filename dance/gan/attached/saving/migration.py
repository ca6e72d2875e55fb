"""Converts the states of earlier releases on loading, so that the roles know only the present form.

What depends on the present run is converted later, by `dance.state.wrappers` and `data_parallel.mean`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.gan.attached.base.rules import DEFAULT_GOSSIP_EVERY

_LATER_SETTINGS = {
    "method": "auto",
    "batch_norm": "auto",
    "without": "",
    "pipeline": None,
    "patience_s": None,
}


def convert_checkpoint(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the stored fields of a `Checkpoint`."""
    settings = fields["settings"]
    converted = convert_gan_state(fields)
    if settings.get("pipeline") is not None and "patience_s" not in settings:
        _pin_joining(converted["role"])
    if converted.get("script"):  # up to 0.13 it also listed the scalar buffers
        converted["script"].pop("buffers", None)
    if "schedule_units" in converted:  # up to 0.13
        units = converted.pop("schedule_units")
        converted["paces"] = _convert_units(units)
        _undo_interrupted_steps(units, converted)
    return {**converted, "settings": _convert_settings(_LATER_SETTINGS | settings)}


def _convert_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Up to 0.13 the default of the model parallel layout was a method of its own, with the interval 1."""
    if settings.get("layout") != "model-parallel" or settings["method"] != _LATER_SETTINGS["method"]:
        return dict(settings)
    every = DEFAULT_GOSSIP_EVERY if settings["every"] == 1 else settings["every"]
    return {**settings, "method": "ac-gan", "pipeline": "auto", "every": every}


def _convert_units(units: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """A registered scheduler took one step per "step" or per "epoch", from the beginning of the run."""
    per_step = {"batches": 1, "batch_steps": 1}
    per_epoch = {"batches": 1, "epoch_steps": [1]}
    return {name: per_step if unit == "step" else per_epoch for name, unit in units.items()}


def _undo_interrupted_steps(units: Mapping[str, str], fields: Mapping[str, Any]) -> None:
    """A scheduler was saved with its step in the interrupted batch, which a resume repeats."""
    step = fields["position"]["step"]
    for name, unit in units.items():
        state = fields["objects"].get(name, {})
        if unit == "step" and state.get("last_epoch") == step + 1:
            state["last_epoch"] = step


def convert_gan_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Takes a result of `AttachedGan.state_dict`, or the fields that a checkpoint shares with it."""
    role = state.get("role", {})
    sectors = state.get("sectors")  # since 0.5
    if not sectors and "shared" in role:  # the plain steps of such local SGD go with halved sectors
        sectors = {"weights": {}, "is_used": False, "follows_labels": True}
    return {
        "batch_counts": {},  # since 0.6
        **state,
        "method": state.get("method") or {"name": "auto"},  # since 0.7
        "role": _convert_role(role),
        "sectors": _convert_sectors(sectors) if sectors else None,
    }


def _convert_sectors(state: Mapping[str, Any]) -> dict[str, Any]:
    """A run keeps its division of the noise: into halves under 0.5, and without labels under 0.6."""
    sectors = dict(state)
    follows_labels = sectors.pop("follows_labels", False)  # from 0.7 to 0.13
    return {
        "is_halved": True,
        "without": [] if follows_labels else ["label_groups"],
        "unlike_sites": [],
        "labels": {"calls": 0, "rows": 0, "counts": {}},
        **sectors,
    }


def _convert_role(state: Mapping[str, Any]) -> dict[str, Any]:
    role = dict(state)
    if "gossip" in role:
        _convert_site(role)
    if "shared" in role:  # of local SGD, with "drift" since 0.6 and the other since 0.7
        role["training"] = {"drift": None, "batch_norm": None, **role.get("training", {})}
        role.setdefault("statistics", role["shared"].get("statistics", ()))
    # Since 0.6, and "is_pinned" since 0.11. Only rank 0 reads it.
    new_joining = {"joins_calls": True, "has_joined_calls": False, "is_pinned": False}
    role["joining"] = new_joining | role.get("joining", {})
    if "velocity" in role and "rhythm" not in role:  # since 0.10
        _pin_joining(role)
    return {"velocity": [], "overflow": 0.0, "rhythm": (1, 0), **role}


def _convert_site(role: dict[str, Any]) -> None:
    """Up to 0.13 a site without a pipeline gossiped all weights as one slice, or took their mean."""
    gossip = role.pop("gossip")
    mean = role.pop("mean", None)
    role["average"] = {"shared": mean and mean["shared"], "norms": role.pop("norms", None)}
    role["retired"] = {"norms": role["average"]["norms"]}
    role.setdefault("site_overflow", 0.0)
    role.setdefault("slices", None)
    if gossip is not None:
        moving = gossip.get("moving", [])
        role["retired"]["theta"] = gossip["theta"]
        role["slices"] = {
            "sites": gossip["sites"],
            "nodes": [gossip["node"]],
            "num_sent": 0,
            "knows_copies": gossip["knows_copies"],
            "trained": [index in moving for index in range(max(moving, default=-1) + 1)],
        }


def _pin_joining(role: dict[str, Any]) -> None:
    """A pipeline of version 0.9 had no rules that part the sites' batches, and continues without them."""
    role["joining"]["is_pinned"] = True


def ignore_call(*_: object) -> None:
    """Stands in for the hook that warned of an untrained discriminator, which 0.13 has pickled with it."""
