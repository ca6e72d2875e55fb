"""Protects the batches and inputs that wait for their samples from a script that refills their memory."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic, TypeVar, cast

import torch
from torch import Tensor

from dance.gan.attached.base.role import Notices
from dance.gan.common import trees

_T = TypeVar("_T")


@dataclass(frozen=True)
class Kept(Generic[_T]):
    value: _T
    copies: dict[Tensor, Tensor]

    def substitute(self) -> _T:
        """Returns the value with the copies in place of their originals."""
        if not self.copies:
            return self.value
        return cast(_T, trees.map_tensors(lambda tensor: self.copies.get(tensor, tensor), self.value))


class Keeper:
    """Copies the tensors of the first values, and later those whose address has recurred.

    It holds the values that it compares with, since an allocator also gives out an address again.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._recent: deque[list[Tensor]] = deque()
        self._reused_places: set[int] = set()  # among the tensors of a value
        self._num_unproven = 0
        self._depth = 0
        self._notices = Notices()

    def restart(self) -> None:
        """Expects other tensors, from another loader or function."""
        self._recent.clear()
        self._reused_places.clear()
        self._depth = 0

    def keep(self, value: _T, depth: int) -> Kept[_T]:
        """``depth`` is the number of values that may be read before this one is used."""
        tensors = []
        with suppress(ValueError):
            tensors = [tensor for tensor in trees.list_tensors(value) if _has_memory(tensor)]
        if depth > self._depth:  # a longer ring of buffers now matters too
            self._depth = depth
            self._num_unproven = depth + 1
        addresses = {tensor.data_ptr() for earlier in self._recent for tensor in earlier}
        self._reused_places.update(
            place for place, tensor in enumerate(tensors) if tensor.data_ptr() in addresses
        )
        self._recent.append(tensors)
        while len(self._recent) > depth:
            self._recent.popleft()
        self._num_unproven -= 1
        is_proven = self._num_unproven < 0
        endangered = [x for place, x in enumerate(tensors) if place in self._reused_places or not is_proven]
        return Kept(value, {tensor: tensor.clone() for tensor in endangered})

    def recall(self, kept: Kept[_T]) -> _T:
        """Returns the script's own object, unless that has changed."""
        if all(_is_unchanged(tensor, copy) for tensor, copy in kept.copies.items()):
            return kept.value
        self._notices.log_once(
            "reuse",
            f"{self._source} reuses a tensor, and runs ahead of the step. The batch and gan.inputs are "
            "copies with the right values; use those, and not the reused variable",
        )
        return kept.substitute()


def _has_memory(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not tensor.is_nested and tensor.numel() > 0


def _is_unchanged(tensor: Tensor, copy: Tensor) -> bool:
    return torch.equal(tensor, copy) or torch.equal(tensor.nan_to_num(), copy.nan_to_num())
