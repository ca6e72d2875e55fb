"""Converts the states of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from torch import Tensor, nn

from dance.synchronous.ddp.models import Models


def convert_division(state: Mapping[str, Any]) -> Any:
    """Takes a `DivisionState`."""
    return {"index": 0, "ending_stage": None, **state}


def convert_run(state: Mapping[str, Any], node: int, models: Models) -> Mapping[str, Any]:
    """Takes the state of an `ElasticRun`.

    Up to version 0.13, only `dance.attach` stored that. The other functions stored the lockstep of ``node``,
    with all parameters in one group, and under the names that the script's model gives them.
    """
    if "state" not in state:
        return state
    [lockstep] = state["state"]
    method = lockstep["method"]
    [averager] = method["averagers"].values()
    all_names = _map_names(models, [*chain(*models.params.values()), *models.root.buffers()])
    averagers = {}
    for group, params in models.params.items():
        names = _map_names(models, params)
        compression = averager["compression"] | {"tiles": _rename(averager["compression"]["tiles"], names)}
        idle_rounds = _rename(averager["idle_rounds"], names)
        averagers[group] = averager | {"idle_rounds": idle_rounds, "compression": compression}
    method = method | {
        "averagers": averagers,
        "look_ahead": {key: _rename(entry, all_names) for key, entry in method["look_ahead"].items()},
        "riders": [_rename(changing_names, all_names) for changing_names in method["riders"]],
    }
    lockstep = {"method": method, "residuals": _rename(lockstep["residuals"], all_names)}
    data = {"epoch": 0, "size": 0, "num_columns": 1, "queues": {}, "appetites": {}}
    return {"version": state["version"], "node": ({"node": node, "data": data, "lockstep": lockstep},)}


def _map_names(models: Models, tensors: Iterable[Tensor]) -> dict[str, str]:
    """Returns the present names of ``tensors`` by their former ones."""
    former_names = _name_tensors(models.given, models)
    names = _name_tensors(models.root, models)
    return {former_names[tensor]: names[tensor] for tensor in tensors}


def _name_tensors(model: nn.Module, models: Models) -> dict[Tensor, str]:
    names: dict[Tensor, str] = {param: name for name, param in model.named_parameters()}
    for param in chain(*models.params.values()):
        names.setdefault(param, f"parameter {len(names)}")  # only an optimizer has it
    return names | {buffer: name for name, buffer in model.named_buffers()}


def _rename(entry: Mapping[str, object] | Sequence[str], names: Mapping[str, str]) -> object:
    """Returns the keys or items that ``names`` has, under their present names."""
    if isinstance(entry, Mapping):
        return {names[name]: value for name, value in entry.items() if name in names}
    return [names[name] for name in entry if name in names]
