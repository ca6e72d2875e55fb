"""Keeps a round from moving frozen weights, to which a codec spreads the error of others in their block."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn


@dataclass(frozen=True)
class _Span:
    """The place of one of the script's tensors in a part of the flat weights."""

    part: str
    elements: slice


class FrozenSpans:
    """Registers a buffer of flags in ``module``, whose mean tells which tensors any site trains.

    ``requires_grad`` alone does not tell, since scripts switch it between the phases of a step. The flags
    travel only when they change.
    """

    def __init__(self, module: nn.Module, tensor_sizes: Sequence[int]) -> None:
        self._parts = dict(module.named_parameters(recurse=False))
        self._sizes = list(tensor_sizes)
        self._spans = _locate(self._parts, tensor_sizes)
        self._old_values: dict[int, Tensor] = {}
        self._is_trained = torch.ones(len(tensor_sizes), dtype=torch.float32, device="cpu")
        module.register_buffer("is_trained", self._is_trained)

    def write_flags(self, parameters: Sequence[Tensor], change: Tensor) -> None:
        """Tells the next round which ``parameters`` are frozen here, and have no ``change``."""
        self._is_trained.fill_(1.0)
        indices = [index for index in self._spans if not parameters[index].requires_grad]
        if indices:
            changes = torch.split(change, self._sizes)
            has_changed = torch.stack([changes[index].any() for index in indices])
            self._is_trained[indices] = has_changed.to(self._is_trained)

    def remember(self, shared_parts: Mapping[str, Tensor]) -> None:
        """Before a round, copies the shared values of the tensors that are frozen at this site."""
        self._old_values = {
            index: shared_parts[span.part][span.elements].clone()
            for index, span in self._find_frozen().items()
        }

    def restore(self, shared_parts: Mapping[str, Tensor]) -> None:
        """After it, gives those that are frozen at all sites their values back."""
        for index, span in self._find_frozen().items():
            for parts in (shared_parts, self._parts):
                parts[span.part].data[span.elements] = self._old_values[index]
        self._old_values = {}

    def _find_frozen(self) -> dict[int, _Span]:
        is_trained = self._is_trained.tolist()
        return {index: span for index, span in self._spans.items() if not is_trained[index]}


def _locate(parts: Mapping[str, Tensor], tensor_sizes: Sequence[int]) -> dict[int, _Span]:
    """Returns the spans by the index of their tensor; an empty tensor has none."""
    spans = {}
    tensors = ((index, size) for index, size in enumerate(tensor_sizes) if size)
    for name, part in parts.items():
        start = 0
        while start < len(part):
            index, size = next(tensors)
            spans[index] = _Span(name, slice(start, start + size))
            start += size
    return spans
