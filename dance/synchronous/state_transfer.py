"""Sends a state to the nodes that lack it, without the tensors that they have already."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from dance.base.packing import pack
from dance.distributed.groups.model_tensors import digest
from dance.distributed.members import Group
from dance.distributed.recovery import receive_state, receive_states, send_state
from dance.synchronous.streaming import collect_tensors, iterate_messages

_LOG = logging.getLogger("dance.synchronous")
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
    outline, tensors = _take_out_large(state)
    checksums = {path: _compute_checksum(tensor) for path, tensor in tensors.items()}
    send_state(group.message_group, ranks, {"hint": hint, "outline": outline, "checksums": checksums})
    requests = receive_states(group.message_group, ranks, most_nbytes)
    paths = set().union(*requests)
    if paths:
        asking_ranks = [rank for rank, request in zip(ranks, requests, strict=True) if request]
        for message in iterate_messages({path: tensors[path] for path in tensors if path in paths}):
            send_state(group.message_group, asking_ranks, message)


def take_state(group: Group, donor: int, prepare: Callable[[Any], object], most_nbytes: int) -> object:
    """Returns the state of `give_state`. It shares all equal tensors with the result of ``prepare(hint)``."""
    rank = group.nodes.index(donor)
    offer = receive_state(group.message_group, rank, most_nbytes)
    if "refusal" in offer:
        raise UnsendableError(f"attach: node {donor} cannot send its state: {offer['refusal']}")
    own_tensors = list_tensors(prepare(offer["hint"]))
    equal_tensors = {
        path: own_tensors[path]
        for path, checksum in offer["checksums"].items()
        if path in own_tensors and _compute_checksum(own_tensors[path]) == checksum
    }
    missing_paths = [path for path in offer["checksums"] if path not in equal_tensors]
    send_state(group.message_group, [rank], missing_paths)
    receive = partial(receive_state, group.message_group, rank, most_nbytes)
    arrived = collect_tensors(receive, missing_paths, most_nbytes)
    _LOG.info("dance: node %d sends %d bytes of tensors while the others wait", donor, count_nbytes(arrived))
    _LOG.debug("dance: the tensors that differed are %s", missing_paths)
    return map_tensors(offer["outline"], (equal_tensors | arrived).get)


def iterate_state(state: object) -> Iterator[object]:
    """Yields the messages of a whole ``state``: its outline, and then its large tensors."""
    outline, tensors = _take_out_large(state)
    yield outline, list(tensors)
    yield from iterate_messages(tensors)


def collect_state(receive: Callable[[], Any], most_nbytes: int) -> object:
    """Returns the state whose messages from `iterate_state` the calls of ``receive`` return."""
    outline, paths = receive()
    return map_tensors(outline, collect_tensors(receive, paths, most_nbytes).get)


def _take_out_large(state: object) -> tuple[object, dict[str, Tensor]]:
    """Returns the *outline* of ``state``, in which the large tensors are empty, and those by their paths."""
    tensors = list_tensors(state)
    large = {path: tensor for path, tensor in tensors.items() if tensor.nbytes > _MAX_INLINE_NBYTES}
    outline = map_tensors(
        state, lambda path, tensor: torch.empty(0, device="cpu") if path in large else tensor
    )
    return outline, large


def _compute_checksum(tensor: Tensor) -> int:
    """Returns a checksum of the elements, the shape and the type."""
    return digest(tensor) ^ zlib.crc32(f"{tuple(tensor.shape)} {tensor.dtype}".encode())
