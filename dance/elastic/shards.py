"""Sharded tensors (FSDP2): extracts a rank's shards, and reshards them for another world size.

A state may be any nest of mappings, lists and tuples. In a saved state, each DTensor is replaced by a
`Piece`: the local shard, its offset, and the shape of the whole tensor.
"""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch

from dance.base.packing import Piece

if TYPE_CHECKING:  # the import takes half a second, and only programs with sharded tensors need it
    from torch.distributed.tensor import DTensor

_KeyPath = tuple[Any, ...]  # the keys and indices that lead to a value in a state


def extract_shards(state: Any) -> Any:
    """Returns ``state`` with a `Piece` for each sharded tensor in it."""
    if _is_dtensor(state):
        start, _ = _locate_shard(state)
        return Piece(state.to_local(), start, tuple(state.shape))
    if isinstance(state, Mapping):
        return _make_mapping_like(state, {key: extract_shards(value) for key, value in state.items()})
    if isinstance(state, (list, tuple)):
        return _make_sequence_like(state, [extract_shards(item) for item in state])
    return state


def restore_container_types(state: Any, template: Any) -> Any:
    """Returns ``state`` with the classes of containers that ``template`` has at the same places.

    Files hold no classes of the user's, such as a named tuple or a subclass of dict.
    """
    if isinstance(state, Mapping) and isinstance(template, Mapping):
        values = {}
        for key, value in state.items():
            values[key] = restore_container_types(value, template[key]) if key in template else value
        # A module's state dict keeps the `_metadata` that was saved with it.
        if hasattr(state, "_metadata") or type(template) is dict:
            return _make_mapping_like(state, values)
        return _make_mapping_like(template, values)
    if type(state) in (list, tuple) and isinstance(template, type(state)) and len(state) == len(template):
        items = [restore_container_types(item, template[index]) for index, item in enumerate(state)]
        return _make_sequence_like(template, items)
    return state


def _make_mapping_like(template: Mapping[Any, Any], values: dict[Any, Any]) -> dict[Any, Any]:
    """Returns ``values`` with the class and the attributes of ``template``, if that is a dict."""
    if not isinstance(template, dict):
        return values
    mapping = copy.copy(template)
    mapping.clear()
    for key, value in values.items():  # not `update`, which means something else in a Counter
        mapping[key] = value
    return mapping


def _make_sequence_like(template: Sequence[Any], items: list[Any]) -> Any:
    """Returns ``items`` as the kind of list or tuple that ``template`` is."""
    if isinstance(template, list):
        sequence = copy.copy(template)
        sequence.clear()
        sequence.extend(items)
        return sequence
    if hasattr(template, "_make"):  # a named tuple
        return template._make(items)
    if isinstance(template, torch.Size):
        return torch.Size(items)
    return tuple(items)


def has_pieces(state: object) -> bool:
    """Returns whether a `Piece` is anywhere in ``state``."""
    return bool(_list_pieces(state))


def has_all_shards(states: Sequence[object]) -> bool:
    """Returns whether the states of some ranks together hold every element of their sharded tensors."""
    for pieces in zip(*map(_list_pieces, states), strict=False):
        unique_pieces = {(piece.start, piece.local.numel()) for piece in pieces}  # replicas repeat them
        if sum(numel for _, numel in unique_pieces) < math.prod(pieces[0].shape):
            return False
    return True


def _list_pieces(state: object) -> list[Piece]:
    if isinstance(state, Mapping):
        state = list(state.values())
    if isinstance(state, (list, tuple)):
        return [piece for item in state for piece in _list_pieces(item)]
    return [state] if isinstance(state, Piece) else []


def reshard_states(states: Sequence[Any], target: torch.nn.Module | torch.optim.Optimizer) -> Any:
    """Returns the first of ``states`` with DTensors, sharded as in ``target``, from the pieces of all."""
    if isinstance(target, torch.nn.Module):
        tensors = target.state_dict()
        return _join_states(states, lambda path: tensors[path[0]])
    parameters = []
    for group in target.param_groups:
        parameters += group["params"]
    # An optimizer has paths such as ("state", number of the parameter, "exp_avg").
    return _join_states(states, lambda path: parameters[path[1]])


def _join_states(
    states: Sequence[Any], get_template: Callable[[_KeyPath], DTensor], path: _KeyPath = ()
) -> Any:
    """Walks all states in step. ``get_template`` returns a tensor with the wanted sharding for a path."""
    first_state = states[0]
    if isinstance(first_state, Piece):
        return _join_pieces(states, get_template(path))
    if isinstance(first_state, Mapping):
        values = {}
        for key in first_state:
            values[key] = _join_states([state[key] for state in states], get_template, (*path, key))
        return _make_mapping_like(first_state, values)
    if isinstance(first_state, (list, tuple)):
        items = []
        for index, rank_items in enumerate(zip(*states, strict=True)):
            items.append(_join_states(rank_items, get_template, (*path, index)))
        return type(first_state)(items)
    return first_state


def _join_pieces(pieces: Sequence[Piece], template: DTensor) -> DTensor:
    """Returns a DTensor that is sharded like ``template``, and has the values of the saved ``pieces``."""
    from torch.distributed.tensor import DTensor

    shape = pieces[0].shape
    if tuple(template.shape) != shape:
        raise ValueError(
            f"checkpoint: expected a sharded tensor of shape {shape}, got {tuple(template.shape)}"
        )
    shard_start, shard_shape = _locate_shard(template)
    shard = torch.empty(shard_shape, dtype=pieces[0].local.dtype, device="cpu")
    unique_pieces = {piece.start: piece for piece in pieces if piece.local.numel()}  # replicas repeat them
    filled_numel = 0
    for piece in unique_pieces.values():
        filled_numel += _copy_overlap(piece, shard, shard_start)
    if filled_numel != shard.numel():
        raise ValueError(f"checkpoint: shards of a tensor of shape {shape} are missing")
    shard = shard.to(template.to_local().device)
    return DTensor.from_local(
        shard,
        template.device_mesh,
        template.placements,
        run_check=False,
        shape=torch.Size(shape),
        stride=template.stride(),
    )


def _copy_overlap(piece: Piece, shard: torch.Tensor, shard_start: tuple[int, ...]) -> int:
    """Copies the elements of ``piece`` that belong into ``shard``, and returns their number."""
    source = piece.local
    destination = shard
    for dim in range(shard.ndim):
        start = max(shard_start[dim], piece.start[dim])
        stop = min(shard_start[dim] + shard.shape[dim], piece.start[dim] + piece.local.shape[dim])
        if start >= stop:
            return 0
        source = source.narrow(dim, start - piece.start[dim], stop - start)
        destination = destination.narrow(dim, start - shard_start[dim], stop - start)
    destination.copy_(source)
    return destination.numel()


def _locate_shard(tensor: DTensor) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns the offset and the shape of this rank's shard."""
    from torch.distributed.tensor import Replicate, Shard

    mesh = tensor.device_mesh
    start = [0] * tensor.ndim
    shape = list(tensor.shape)
    for mesh_dim, placement in enumerate(tensor.placements):
        if type(placement) is Shard:
            dim = placement.dim
            chunk_size = math.ceil(shape[dim] / mesh.size(mesh_dim))
            offset = min(chunk_size * mesh.get_local_rank(mesh_dim), shape[dim])
            start[dim] += offset
            shape[dim] = min(chunk_size, shape[dim] - offset)
        elif not isinstance(placement, Replicate):
            raise ValueError(f"checkpoint: expected tensors sharded by fully_shard, got {placement}")
    return tuple(start), tuple(shape)


def _is_dtensor(value: object) -> bool:
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(value, module.DTensor)
