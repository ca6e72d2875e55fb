"""`Stacks`: tensors by name, stored together if they are used together."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import torch


class Stacks:
    """Tensors by name; those that are used together are stored as one tensor.

    `of` returns several of one shape as (len(names), *shape). The next time it finds them without looking up
    each name. Nothing is changed in place, so a `copy` costs next to nothing.
    """

    def __init__(self, tensors: Mapping[str, torch.Tensor] | None = None) -> None:
        self._stacks: dict[tuple[str, ...], torch.Tensor] = {}
        self._places: dict[str, tuple[tuple[str, ...], int]] = {}
        for name, each in (tensors or {}).items():
            self._stacks[name,], self._places[name] = each[None], ((name,), 0)

    def copy(self) -> Stacks:
        copied = Stacks()
        copied._stacks, copied._places = dict(self._stacks), dict(self._places)
        return copied

    def items(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields names and their tensors, which are views into stacks."""
        return ((name, self._stacks[names][k]) for name, (names, k) in self._places.items())

    def of(
        self,
        names: tuple[str, ...],
        shape: tuple[int, ...],
        device: torch.device,
        make: Callable[[int], torch.Tensor],
    ) -> torch.Tensor:
        """Returns the tensors of ``names`` on ``device``.

        ``make(k)`` returns the tensor of the k-th name if it is new or had another shape.
        """
        found = self._stacks.get(names)
        if found is None or found.shape[1:] != shape or found.device != device:
            rows = []
            for k, name in enumerate(names):
                known, place = self._places.get(name, ((), 0))
                row = self._stacks[known][place] if known else None
                rows.append((make(k) if row is None or row.shape != shape else row).to(device))
            found = torch.stack(rows)
            self.put(names, found)
        return found

    def put(self, names: tuple[str, ...], stack: torch.Tensor) -> None:
        """Replaces the tensors of ``names`` by those in ``stack``."""
        if names not in self._stacks:
            for name in names:
                known, _ = self._places.get(name, ((), 0))
                if len(known) > 1:
                    self._take_apart(known)
            for name in names:
                self._stacks.pop((name,), None)
            self._places |= {name: (names, k) for k, name in enumerate(names)}
        self._stacks[names] = stack

    def _take_apart(self, names: tuple[str, ...]) -> None:
        stack = self._stacks.pop(names)
        for k, name in enumerate(names):
            self._stacks[name,] = stack[k : k + 1]
            self._places[name] = ((name,), 0)
