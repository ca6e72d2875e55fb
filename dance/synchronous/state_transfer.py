"""Sends a state to the nodes that lack it, without the tensors that they have already."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, cast

from torch import Tensor

from dance.base.packing import pack
from dance.distributed.groups.model_tensors import digest
from dance.distributed.members import Group
from dance.distributed.recovery import receive_state, receive_states, send_state
from dance.errors import PeerError
from dance.synchronous.streaming import collect_tensors, iterate_messages

_LOG = logging.getLogger("dance.synchronous")
_OMITTED = "omitted tensor"  # the key of a dictionary that stands for a tensor, and has its checksum
_MAX_INLINE_NBYTES = 64


class UnsendableError(ValueError):
    """The donor's state has a value that cannot be sent."""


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


def copy_to_cpu[Tree](tree: Tree) -> Tree:
    return cast(Tree, map_tensors(tree, lambda _, tensor: tensor.to("cpu", copy=True)))


def list_tensors(tree: object) -> dict[str, Tensor]:
    """Returns the tensors in ``tree`` by their paths."""
    tensors: dict[str, Tensor] = {}
    map_tensors(tree, tensors.__setitem__)
    return tensors


def count_nbytes(tree: object) -> int:
    return sum(tensor.nbytes for tensor in list_tensors(tree).values())


def describe_unsendable(state: object) -> str:
    """Returns which value of ``state`` cannot be sent, and the remedy; "" if all can."""
    try:
        pack(map_tensors(state, lambda *_: None))
    except ValueError as error:
        return str(error)
    return ""


def give_state(group: Group, receivers: Sequence[int], state: object, hint: object, most_nbytes: int) -> None:
    """Sends ``hint`` and the checksums of ``state``, and then the tensors that the receivers ask for."""
    ranks = [group.nodes.index(receiver) for receiver in receivers]
    if refusal := describe_unsendable(state):  # it ends the receivers, and not the run
        send_state(group.message_group, ranks, {"refusal": refusal})
        return
    send_state(group.message_group, ranks, {"hint": hint, "outline": map_tensors(state, _omit)})
    requests = receive_states(group.message_group, ranks, most_nbytes)
    paths = set().union(*requests)
    if paths:
        tensors = {path: tensor for path, tensor in list_tensors(state).items() if path in paths}
        asking_ranks = [rank for rank, request in zip(ranks, requests, strict=True) if request]
        for message in iterate_messages(tensors):
            send_state(group.message_group, asking_ranks, message)


def take_state(group: Group, donor: int, prepare: Callable[[Any], object], most_nbytes: int) -> object:
    """Returns the state of `give_state`. It shares all equal tensors with the result of ``prepare(hint)``."""
    rank = group.nodes.index(donor)
    offer = receive_state(group.message_group, rank, most_nbytes)
    if "refusal" in offer:
        raise UnsendableError(f"attach: node {donor} cannot send its state: {offer['refusal']}")
    tensors = list_tensors(prepare(offer["hint"]))
    missing_paths = []

    def compare(path: str, checksum: int) -> None:
        if path not in tensors or _compute_checksum(tensors[path]) != checksum:
            missing_paths.append(path)

    _map_omitted(offer["outline"], compare)
    send_state(group.message_group, [rank], missing_paths)
    receive = partial(receive_state, group.message_group, rank, most_nbytes)
    arrived = collect_tensors(receive, most_nbytes) if missing_paths else {}
    if not arrived.keys() >= set(missing_paths):
        raise PeerError(f"node {donor} has not sent all of its state")
    _LOG.info("dance: node %d sends %d bytes of tensors while the others wait", donor, count_nbytes(arrived))
    _LOG.debug("dance: the tensors that differed are %s", missing_paths)
    tensors |= arrived
    return _map_omitted(offer["outline"], lambda path, _: tensors[path])


def iterate_state(state: object) -> Iterator[object]:
    """Yields the messages of a whole ``state``: its outline, and then its large tensors."""
    tensors = {}

    def take_out(path: str, tensor: Tensor) -> object:
        if tensor.nbytes <= _MAX_INLINE_NBYTES:
            return tensor
        tensors[path] = tensor
        return {_OMITTED: 0}

    yield map_tensors(state, take_out)
    if tensors:
        yield from iterate_messages(tensors)


def collect_state(receive: Callable[[], object], most_nbytes: int) -> object:
    """Returns the state whose messages from `iterate_state` the calls of ``receive`` return."""
    outline = receive()
    paths = set()
    _map_omitted(outline, lambda path, _: paths.add(path))
    tensors = collect_tensors(receive, most_nbytes) if paths else {}
    if not tensors.keys() >= paths:
        raise PeerError("a peer has not sent all of its state")
    return _map_omitted(outline, lambda path, _: tensors[path])


def _omit(_path: str, tensor: Tensor) -> object:
    return tensor if tensor.nbytes <= _MAX_INLINE_NBYTES else {_OMITTED: _compute_checksum(tensor)}


def _compute_checksum(tensor: Tensor) -> int:
    """Returns a checksum of the elements, the shape and the type."""
    return digest(tensor) ^ zlib.crc32(f"{tuple(tensor.shape)} {tensor.dtype}".encode())


def _map_omitted(tree: object, function: Callable[[str, int], object], path: str = "") -> object:
    """Like `map_tensors`, for the checksums in an outline."""
    if type(tree) is dict and _OMITTED in tree:
        return function(path, tree[_OMITTED])
    if type(tree) is dict:
        return {key: _map_omitted(value, function, f"{path}/{key}") for key, value in tree.items()}
    if type(tree) in (list, tuple):
        assert isinstance(tree, (list, tuple))
        return type(tree)(
            _map_omitted(value, function, f"{path}/{index}") for index, value in enumerate(tree)
        )
    return tree
