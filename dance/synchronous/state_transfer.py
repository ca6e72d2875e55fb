"""Sends a state to the nodes that lack it, without the tensors that they have already."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar, cast

from torch import Tensor

from dance.distributed.members import Group
from dance.distributed.recovery import lacking, transfer
from dance.errors import PeerError

_State = TypeVar("_State")
_OMITTED = "omitted tensor"  # the key of a dictionary that stands for a tensor, and has its path


def map_tensors(tree: object, function: Callable[[str, Tensor], object], path: str = "") -> object:
    """Returns a copy of the containers in ``tree``, with ``function(path, tensor)`` for each tensor."""
    if isinstance(tree, Tensor):
        return function(path, tree)
    if type(tree) is dict or (
        isinstance(tree, Mapping) and any(isinstance(value, Tensor) for value in tree.values())
    ):
        return {key: map_tensors(value, function, f"{path}/{key}") for key, value in tree.items()}
    if type(tree) in (list, tuple):
        assert isinstance(tree, (list, tuple))
        return type(tree)(map_tensors(value, function, f"{path}/{index}") for index, value in enumerate(tree))
    return tree


def list_tensors(tree: object) -> dict[str, Tensor]:
    """Returns the tensors in ``tree`` by their paths."""
    tensors: dict[str, Tensor] = {}
    map_tensors(tree, tensors.__setitem__)
    return tensors


def transfer_state(
    group: Group, donors: Mapping[int, int], read_state: Callable[[], _State], most_nbytes: int
) -> _State | None:
    """Returns the donor's state at a receiver, and None elsewhere. Omitted tensors are the receiver's own."""
    node = group.nodes[group.message_group.rank()]
    if node not in donors and node not in donors.values():
        return None
    state = read_state()
    tensors = list_tensors(state)
    # Equal bytes may have another shape or type.
    by_label = {_label(path, tensor): tensor for path, tensor in tensors.items()}
    missing = lacking(group.message_group, group.nodes, donors, by_label)

    def omit_if_known(path: str, tensor: Tensor) -> object:
        label = _label(path, tensor)
        return {_OMITTED: label} if missing[label] is None else tensor

    arrived = transfer(
        group.message_group, group.nodes, donors, lambda: map_tensors(state, omit_if_known), most_nbytes
    )
    return None if arrived is None else cast(_State, _restore_omitted(arrived, by_label))


def _label(path: str, tensor: Tensor) -> str:
    return f"{path} {tuple(tensor.shape)} {tensor.dtype}"


def _restore_omitted(tree: object, by_label: Mapping[str, Tensor]) -> object:
    if type(tree) is dict and _OMITTED in tree:
        if tree[_OMITTED] not in by_label:
            raise PeerError(f"a peer's state lacks {tree[_OMITTED]}")
        return by_label[tree[_OMITTED]]
    if type(tree) is dict:
        return {key: _restore_omitted(value, by_label) for key, value in tree.items()}
    if type(tree) in (list, tuple):
        assert isinstance(tree, (list, tuple))
        return type(tree)(_restore_omitted(value, by_label) for value in tree)
    return tree
