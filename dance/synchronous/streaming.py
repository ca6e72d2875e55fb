"""Divides tensors into messages of bounded size, so that a sender copies only one of them at a time."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypedDict, cast

import torch
from torch import Tensor

from dance.errors import PeerError

_MESSAGE_NBYTES = 1 << 23


class _Slice(TypedDict):
    """Elements of a tensor from ``start`` on, in the ``order`` in which its dimensions lie in memory."""

    path: str
    shape: list[int]
    order: list[int]
    start: int
    values: Tensor


class _Message(TypedDict):
    slices: list[_Slice]
    is_last: bool


def iterate_messages(tensors: Mapping[str, Tensor]) -> Iterator[object]:
    """Yields no message without ``tensors``. Those of a message are views."""
    slices: list[_Slice] = []
    nbytes = 0
    for path, tensor in tensors.items():
        order = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
        flat = tensor.detach().permute(order).reshape(-1)
        length = _MESSAGE_NBYTES // tensor.element_size()
        for start in range(0, max(len(flat), 1), length):
            values = flat[start : start + length]
            if slices and nbytes + values.nbytes > _MESSAGE_NBYTES:
                yield _Message(slices=slices, is_last=False)
                slices = []
                nbytes = 0
            slices.append(
                _Slice(path=path, shape=list(tensor.shape), order=order, start=start, values=values)
            )
            nbytes += values.nbytes
    if slices:
        yield _Message(slices=slices, is_last=True)


def collect_tensors(
    receive: Callable[[], object], paths: Collection[str], most_nbytes: int
) -> dict[str, Tensor]:
    """Returns the tensors of `iterate_messages`, on the CPU. Raises PeerError unless they have ``paths``."""
    tensors: dict[str, Tensor] = {}
    is_last = not paths
    while not is_last:
        message = cast(_Message, receive())
        try:
            for part in message["slices"]:
                if part["path"] not in tensors:
                    tensors[part["path"]] = _allocate(part, most_nbytes)
                    most_nbytes -= tensors[part["path"]].nbytes
                flat = tensors[part["path"]].permute(part["order"]).view(-1)
                flat[part["start"] : part["start"] + len(part["values"])] = part["values"]
            is_last = message["is_last"]
        except (AttributeError, IndexError, KeyError, RuntimeError, TypeError) as error:
            raise PeerError(f"a peer has sent no part of a state: {error!r}") from error
    if not tensors.keys() >= set(paths):
        raise PeerError("a peer has not sent all of its state")
    return tensors


def _allocate(part: _Slice, most_nbytes: int) -> Tensor:
    dtype = part["values"].dtype
    if math.prod(part["shape"]) * dtype.itemsize > most_nbytes:
        raise PeerError(f"a peer has announced a larger state than this model can have, at {part['path']}")
    return torch.empty_permuted(part["shape"], part["order"], dtype=dtype, device="cpu")
