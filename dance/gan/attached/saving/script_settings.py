"""Finds the settings that a script has changed before a resume, so that the checkpoint does not undo them.

Training changes values too, such as a scheduled rate. So a checkpoint also has the values that its script
began with, and those are compared.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import SupportsFloat, cast

from torch import Tensor
from torch.optim import Optimizer

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.modes import Hyperparameters, read_hyperparameters

type Settings = dict[str, str]  # the text of each plain value, by its path in a state dict

_MAX_ITEMS = 64  # a longer container holds data
_COUNTERS = ("last_epoch", "_step_count", "_last_lr", "_is_initial", "T_cur", "T_i")
_OPTIONS_WITH_STATE = ("amsgrad", "centered", "momentum")  # turned on, they need a state that was not saved


@dataclass
class ScriptSettings:
    """The values that a script has set before anything was loaded. The fields' names are stored keys."""

    optimizer_types: list[str]
    param_groups: list[Hyperparameters]
    objects: dict[str, Settings] = field(default_factory=dict)
    scheduled_groups: dict[int, Settings] = field(default_factory=dict)
    """By the index of an optimizer, its hyperparameters when its first scheduler was registered."""


def read_script_settings(models: ModelSet) -> ScriptSettings:
    return ScriptSettings(
        optimizer_types=[type(optimizer).__name__ for optimizer in models.optimizers],
        param_groups=[deepcopy(read_hyperparameters(optimizer)) for optimizer in models.optimizers],
    )


def list_settings(state: object, path: str = "") -> Settings:
    """Returns the numbers and strings in a nested ``state``, except for torch's counters."""
    if path.endswith(_COUNTERS):
        return {}
    if isinstance(state, Tensor) and state.dim() == 0:
        state = state.item()
    if isinstance(state, (int, float, str)):
        return {path: str(state)}
    if isinstance(state, (list, tuple)):
        if len(state) == 1:
            return list_settings(state[0], path)
        state = dict(enumerate(state))
    settings: Settings = {}
    if isinstance(state, Mapping) and (len(state) <= _MAX_ITEMS or not path):
        for key, value in state.items():
            settings.update(list_settings(value, f"{path}.{key}" if path else str(key)))
    return settings


def describe_changes(old: Settings, new: Settings) -> str:
    """Returns a phrase such as "lr from 0.1 to 0.01", or "" if nothing differs."""
    paths = [path for path in old | new if old.get(path) != new.get(path)]
    return ", ".join(f"{path} from {old.get(path)} to {new.get(path)}" for path in paths)


def merge_hyperparameters(
    saved_groups: Hyperparameters, old_groups: Hyperparameters, new_groups: Hyperparameters
) -> Hyperparameters:
    """Returns ``saved_groups`` with the values in which the new script differs from the old one.

    A rate that a scheduler has lowered keeps its ratio to the initial rate.
    """
    groups = deepcopy(saved_groups)
    for group, old, new in zip(groups, old_groups, new_groups, strict=True):
        changes = {
            name: value for name, value in new.items() if list_settings(value) != list_settings(old.get(name))
        }
        if "initial_lr" in group and _get_initial_rate(old) > 0:
            ratio = _get_initial_rate(new) / _get_initial_rate(old)
            for name in ("lr", "initial_lr"):
                changes[name] = cast(float, group[name]) * ratio
        group.update(deepcopy(changes))
    return groups


def reset_rates(groups: Hyperparameters) -> Hyperparameters:
    """Returns ``groups`` with the rates that they had before any scheduler."""
    return [{**group, "lr": _get_initial_rate(group)} for group in groups]


def _get_initial_rate(group: Mapping[str, object]) -> float:
    return float(cast(SupportsFloat, group.get("initial_lr", group.get("lr")) or 0.0))


def needs_new_state(optimizer: Optimizer, saved_groups: Hyperparameters) -> bool:
    """Returns whether ``optimizer`` has an option that the state of ``saved_groups`` cannot serve."""
    pairs = zip(optimizer.param_groups, saved_groups, strict=True)
    return any(new.get(name) and not old.get(name) for new, old in pairs for name in _OPTIONS_WITH_STATE)
