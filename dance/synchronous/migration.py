"""Converts the states of earlier releases on loading."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from itertools import chain
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from dance.synchronous.ddp.models import Models
from dance.synchronous.ddp.places import Source

_DEALT_STEPS = 256  # each is a span in a queue, and many of those would slow every step down


def convert_division(state: Mapping[str, Any]) -> Any:
    """Takes a `DivisionState`. Up to version 0.13 it had the queues of one source, which had no name."""
    if "places" in state:
        return state
    queues = {key: state[key] for key in ("epoch", "size", "num_columns", "queues", "appetites")}
    has_readers = bool(state["appetites"])
    num_unread = sum(stop - start for queue in state["queues"].values() for start, stop in queue)
    progress = state["epoch"] + (1 - Fraction(num_unread, state["size"]) if state["size"] else Fraction(0))
    return {
        "epoch": state["epoch"],
        "index": state.get("index", 0),
        "ending_stage": state.get("ending_stage"),
        "progress": list(progress.as_integer_ratio()),
        "sources": {},
        "places": {Source().name: queues} if has_readers else {},
        "former": {"queues": queues, "first_epoch": float(progress)} if has_readers else {},
    }


def convert_place(former: Mapping[str, Any], source: Source, nodes: Sequence[int]) -> dict[str, Any]:
    """Returns the state of the place where ``nodes`` continue ``source``; empty if they begin it.

    ``former`` may have the ``queues`` of `convert_division`. If it has none that fit, the source begins at
    its ``first_epoch``, as after a run without members. Or it is the schedule that
    `dance.integrations.attach` stored up to version 0.13: its cursors count batches over all epochs, and list
    the steps that lost nodes have ``returned``.
    """
    if "queues" in former and former["queues"]["size"] in (0, source.size) and not source.is_stream:
        return dict(former["queues"])
    num_batches = _count_batches(source)
    position = former.get("first_position", round(former.get("first_epoch", 0) * num_batches))
    cursor = former.get("cursors", {}).get(source.former_name, {"position": position, "returned": []})
    if source.is_stream:
        return {"position": cursor["position"], "readers": []}
    if not cursor["position"] or not source.size:
        return {}
    epoch, first_batch = divmod(min([cursor["position"], *cursor["returned"]]), num_batches)
    state = {"epoch": epoch, "size": 0, "num_columns": 1, "queues": {}, "appetites": dict.fromkeys(nodes, 1)}
    if first_batch == 0 and not cursor["returned"]:
        return state
    *returned_starts, fresh_start = (
        min((batch - epoch * num_batches) * source.batch_size, source.size)
        for batch in (*cursor["returned"], cursor["position"])
    )
    # The nodes take whole steps in turn, and so go on with the batches that the saved run would have had.
    step_size = source.batch_size * source.accumulation
    dealt_stop = min(fresh_start + _DEALT_STEPS * len(nodes) * step_size, source.size)
    starts = [*returned_starts, *range(fresh_start, dealt_stop, step_size)]
    spans = [(start, min(start + step_size, source.size)) for start in starts]
    queues = {node: spans[turn :: len(nodes)] for turn, node in enumerate(nodes)}
    queues[nodes[0]].append((dealt_stop, source.size))
    return state | {"size": source.size, "queues": queues}


def weighs_nodes_equally(former: Mapping[str, Any]) -> bool:
    """Returns whether a run began with a schedule. Weights that count examples would dilute its residuals."""
    return "cursors" in former


def make_former_name(loader: DataLoader[Any], source: Source, order: Sequence[Any], digest: object) -> str:
    """Returns the key of a schedule's cursor, for a ``digest`` of the examples and their first ``order``."""
    num_batches = _count_batches(source)
    traits: tuple[object, ...] = (source.size, loader.batch_size, loader.num_workers)
    if order and isinstance(order[0], list):  # of whole batches
        traits = (num_batches, order[0], order[-1])
    elif order:
        last_start = (num_batches - 1) * source.batch_size
        traits = (num_batches, order[: source.batch_size], order[last_start : last_start + source.batch_size])
    return hashlib.sha256(repr((digest, traits)).encode()).hexdigest()[:16]


def _count_batches(source: Source) -> int:
    num_batches, rest = divmod(source.size or 0, source.batch_size)
    return num_batches + (rest > 0 and not source.drops_last)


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
