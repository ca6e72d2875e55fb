"""`Stacks`: tensors by name, stored together if they are used together."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import torch


class Stacks:
    """Tensors by name; those that are used together are stored as one tensor.

    `get` returns several of one shape as (len(names), *shape). The next time it finds them without looking up
    each name. Nothing is changed in place, so a `copy` costs next to nothing.
    """

    def __init__(self, tensors: Mapping[str, torch.Tensor] | None = None) -> None:
        self._stacks: dict[tuple[str, ...], torch.Tensor] = {}
        self._places: dict[str, tuple[tuple[str, ...], int]] = {}  # the key of a name's stack, and its row
        if tensors is None:
            return
        for name, tensor in tensors.items():
            self.put((name,), tensor.unsqueeze(0))

    def copy(self) -> Stacks:
        clone = Stacks()
        clone._stacks = dict(self._stacks)
        clone._places = dict(self._places)
        return clone

    def items(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields names and their tensors, which are views into stacks."""
        for name, (key, row) in self._places.items():
            yield name, self._stacks[key][row]

    def get(
        self,
        names: tuple[str, ...],
        shape: tuple[int, ...],
        device: torch.device,
        make: Callable[[int], torch.Tensor],
    ) -> torch.Tensor:
        """Returns the tensors of ``names`` on ``device``.

        ``make(k)`` returns the tensor of the k-th name if it is new or had another shape.
        """
        stack = self._stacks.get(names)
        if stack is not None and stack.shape[1:] == shape and stack.device == device:
            return stack
        tensors = []
        for index, name in enumerate(names):
            tensor = self._find(name)
            if tensor is None or tensor.shape != shape:
                tensor = make(index)
            tensors.append(tensor.to(device))
        stack = torch.stack(tensors)
        self.put(names, stack)
        return stack

    def put(self, names: tuple[str, ...], stack: torch.Tensor) -> None:
        """Replaces the tensors of ``names`` by those in ``stack``."""
        if names not in self._stacks:
            for row, name in enumerate(names):
                self._remove(name)
                self._places[name] = (names, row)
        self._stacks[names] = stack

    def _find(self, name: str) -> torch.Tensor | None:
        if name not in self._places:
            return None
        key, row = self._places[name]
        return self._stacks[key][row]

    def _remove(self, name: str) -> None:
        """Removes the stack that holds ``name``, if any; its other tensors become stacks of one."""
        if name not in self._places:
            return
        key, _ = self._places[name]
        stack = self._stacks.pop(key)
        for row, neighbour in enumerate(key):
            if neighbour != name:
                self._stacks[(neighbour,)] = stack[row : row + 1]
                self._places[neighbour] = ((neighbour,), 0)
