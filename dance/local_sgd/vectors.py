"""Vectors that hold spans of named tensors, and the division of tensors into spans."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress

import torch

from dance.codecs.base import DTYPES
from dance.distributed.devices.streams import Download
from dance.distributed.engine.pieces import Pieces, copy_each, slice_elements
from dance.plan import Span

Spans = dict[str, Span]
"""Maps tensor names to ranges of their elements, in row-major order."""

_SAMPLE_NUMEL = 1 << 12  # size of a sample of the weights


def make_full_spans(tensors: Mapping[str, torch.Tensor]) -> Spans:
    """Returns the spans of all elements of ``tensors``."""
    return {name: (0, tensor.numel()) for name, tensor in tensors.items()}


def count_elements(spans: Spans) -> int:
    """Returns the number of elements in ``spans``."""
    return sum(stop - start for start, stop in spans.values())


def split_spans(spans: Spans, size: int) -> list[Spans]:
    """Divides ``spans``, in order, into parts of ``size`` elements; the last one may have fewer."""
    parts: list[Spans] = []
    free_numel = 0  # in the last part
    for name, (start, stop) in spans.items():
        while start < stop:
            if free_numel == 0:
                parts.append({})
                free_numel = size
            numel = min(free_numel, stop - start)
            parts[-1][name] = (start, start + numel)
            start += numel
            free_numel -= numel
    return parts


def view_spans(tensors: Mapping[str, torch.Tensor], spans: Spans) -> Pieces:
    """Returns ``spans`` of ``tensors`` as one vector."""
    views: list[torch.Tensor] = []
    for name, (start, stop) in spans.items():
        views.extend(slice_elements(tensors[name], start, stop))
    return Pieces(views)


class Vector:
    """A contiguous vector ``values`` that holds ``spans``, one after another."""

    def __init__(self, spans: Spans, values: torch.Tensor) -> None:
        self.spans = spans
        self.values = values
        self._offsets = {}  # where element 0 of each tensor would lie
        position = 0
        for name, (start, stop) in spans.items():
            self._offsets[name] = position - start
            position += stop - start

    @classmethod
    def empty(cls, spans: Spans, device: torch.device, dtype: torch.dtype = torch.float32) -> Vector:
        """Returns an uninitialized vector for ``spans``."""
        return cls(spans, torch.empty(count_elements(spans), dtype=dtype, device=device))

    @classmethod
    def from_tensors(cls, spans: Spans, tensors: Mapping[str, torch.Tensor], device: torch.device) -> Vector:
        """Returns a float32 copy of ``tensors``, each of which holds only its span."""
        vector = cls.empty(spans, device)
        copy_tensors(vector.by_name(), {name: tensor.reshape(-1) for name, tensor in tensors.items()})
        return vector

    def pieces(self, spans: Spans) -> Pieces:
        """Returns ``spans``, which lie within its own, as one vector."""
        runs: list[Span] = []  # ranges of `values`
        previous_stop = None
        for name, (start, stop) in spans.items():
            start += self._offsets[name]
            stop += self._offsets[name]
            if start == previous_stop:  # adjacent spans become one view
                start, _ = runs.pop()
            runs.append((start, stop))
            previous_stop = stop
        return Pieces(self.values[start:stop] for start, stop in runs)

    def by_name(self) -> dict[str, torch.Tensor]:
        """Returns a flat view of each span."""
        parts = torch.split(self.values, [stop - start for start, stop in self.spans.values()])
        return dict(zip(self.spans, parts, strict=True))


def copy_tensors(targets: Mapping[str, torch.Tensor], sources: Mapping[str, torch.Tensor]) -> None:
    """Copies the tensors of ``sources`` to those of the same names in ``targets``."""
    with torch.no_grad():
        copy_each(list(targets.values()), [sources[name] for name in targets])


def clone_tensors(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns a copy of each tensor."""
    return {name: tensor.clone() for name, tensor in tensors.items()}


def is_encodable(tensor: torch.Tensor) -> bool:
    """Returns whether the codecs accept the dtype of ``tensor``."""
    return str(tensor.dtype).removeprefix("torch.") in DTYPES


def select_flagged(flags: Mapping[str, torch.Tensor]) -> set[str]:
    """Returns the names whose boolean scalars are True; the host waits once for all of them."""
    if not flags:
        return set()
    device = next(iter(flags.values())).device
    values = torch.stack([flag.to(device) for flag in flags.values()])
    return set(compress(flags, Download(values).wait().tolist()))


def sample(pieces: Pieces, numel: int = _SAMPLE_NUMEL) -> torch.Tensor:
    """Returns about ``numel`` evenly spread elements in float32, on their device; the host does not wait."""
    if pieces.numel == 0:
        return torch.zeros(0, dtype=torch.float32, device="cpu")
    stride = max(1, pieces.numel // numel) | 1  # odd, so that it does not sample just a few columns
    samples = []
    offset = 0
    for tensor in pieces.tensors:
        first_index = -offset % stride  # continues the stride of the previous tensor
        samples.append(tensor.reshape(-1)[first_index::stride].float())
        offset += tensor.numel()
    return torch.cat(samples)
