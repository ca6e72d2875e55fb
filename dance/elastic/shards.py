"""Sharded tensors (FSDP2): extracts a rank's shards, and reshards them for another world size."""

from __future__ import annotations

import copy
import itertools
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch

from dance.base.packing import Piece

if TYPE_CHECKING:  # the import takes half a second, and only programs with sharded tensors need it
    from torch.distributed.tensor import DTensor


def cut(state: Any) -> Any:
    """Returns ``state`` with a `Piece` for each sharded tensor in it."""
    if _is_sharded(state):
        start, _ = _region(state)
        return Piece(state.to_local(), start, tuple(state.shape))
    if isinstance(state, Mapping):
        return _of_type(state, {key: cut(each) for key, each in state.items()})
    if isinstance(state, (list, tuple)):
        return _of_type(state, [cut(each) for each in state])
    return state


def retyped(state: Any, present: Any) -> Any:
    """Returns ``state`` with the classes of containers that ``present`` has at the same places.

    Files hold no classes of the user's, such as a named tuple or a subclass of dict.
    """
    if isinstance(state, Mapping) and isinstance(present, Mapping):
        items = {key: retyped(each, present[key]) if key in present else each for key, each in state.items()}
        return _of_type(state if hasattr(state, "_metadata") or type(present) is dict else present, items)
    if type(state) in (list, tuple) and isinstance(present, type(state)) and len(state) == len(present):
        return _of_type(present, [retyped(each, like) for each, like in zip(state, present, strict=True)])
    return state


def _of_type(like: Any, items: Any) -> Any:
    """Returns a container of the class of ``like``, with its attributes, that holds ``items``."""
    if isinstance(like, tuple):
        plain = torch.Size(items) if isinstance(like, torch.Size) else tuple(items)
        return getattr(like, "_make", lambda _: plain)(items)
    if not isinstance(like, (dict, list)):
        return items
    made: Any = copy.copy(like)
    made.clear()
    if isinstance(like, list):
        made.extend(items)
    for key in items if isinstance(like, dict) else ():
        made[key] = items[key]
    return made


def has_pieces(state: Any) -> bool:
    """Returns whether a `Piece` is anywhere in ``state``."""
    if isinstance(state, Mapping):
        return any(map(has_pieces, state.values()))
    return isinstance(state, Piece) or (isinstance(state, (list, tuple)) and any(map(has_pieces, state)))


def join(states: Sequence[Any], like: Callable[[Any], DTensor], at: tuple[Any, ...] = ()) -> Any:
    """Returns the first of ``states`` with each piece replaced by a DTensor built from all states' pieces.

    ``like`` returns, for the keys that lead to a piece, a tensor with the wanted sharding.
    """
    first = states[0]
    if isinstance(first, Piece):
        return _joined(states, like(at))
    if isinstance(first, Mapping):
        return _of_type(first, {key: join([each[key] for each in states], like, (*at, key)) for key in first})
    if isinstance(first, (list, tuple)):
        return type(first)(join(each, like, (*at, k)) for k, each in enumerate(zip(*states, strict=True)))
    return first


def like_those_of(holder: Any) -> Callable[[Any], DTensor]:
    """Returns the argument of `join` for the state of a module or of an optimizer."""
    if isinstance(holder, torch.nn.Module):
        tensors: Any = holder.state_dict()
        return lambda at: tensors[at[0]]
    groups = [group["params"] for group in holder.param_groups]
    parameters = list(itertools.chain.from_iterable(groups))
    return lambda at: parameters[at[1]]  # ("state", number of the parameter, "exp_avg")


def _joined(pieces: Sequence[Piece], like: DTensor) -> DTensor:
    shape = pieces[0].shape
    if tuple(like.shape) != shape:
        raise ValueError(f"checkpoint: expected a sharded tensor of shape {shape}, got {tuple(like.shape)}")
    start, size = _region(like)
    local = torch.empty(size, dtype=pieces[0].local.dtype, device="cpu")
    found = 0
    for begin, piece in {piece.start: piece for piece in pieces if piece.local.numel()}.items():
        lows = [max(a, b) for a, b in zip(start, begin, strict=True)]
        highs = [min(a + n, b + m) for a, n, b, m in zip(start, size, begin, piece.local.shape, strict=True)]
        if all(low < high for low, high in zip(lows, highs, strict=True)):
            ours = tuple(slice(a - s, b - s) for a, b, s in zip(lows, highs, start, strict=True))
            theirs = tuple(slice(a - s, b - s) for a, b, s in zip(lows, highs, begin, strict=True))
            local[ours] = piece.local[theirs]
            found += math.prod(b - a for a, b in zip(lows, highs, strict=True))
    if found != local.numel():
        raise ValueError(f"checkpoint: shards of a tensor of shape {shape} are missing")
    from torch.distributed.tensor import DTensor

    local = local.to(like.to_local().device)
    mesh, stride = like.device_mesh, like.stride()
    return DTensor.from_local(
        local, mesh, like.placements, run_check=False, shape=torch.Size(shape), stride=stride
    )


def _region(tensor: DTensor) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns the offset and the size of this rank's shard."""
    from torch.distributed.tensor import Replicate, Shard

    start, size = [0] * tensor.ndim, list(tensor.shape)
    for number, placement in enumerate(tensor.placements):
        if type(placement) is Shard:
            along, ranks = placement.dim, tensor.device_mesh.size(number)
            chunk = -(-size[along] // ranks)
            offset = min(chunk * tensor.device_mesh.get_local_rank(number), size[along])
            start[along] += offset
            size[along] = min(chunk, size[along] - offset)
        elif not isinstance(placement, Replicate):
            raise ValueError(f"checkpoint: expected tensors sharded by fully_shard, got {placement}")
    return tuple(start), tuple(size)


def _is_sharded(value: Any) -> bool:
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(value, module.DTensor)
