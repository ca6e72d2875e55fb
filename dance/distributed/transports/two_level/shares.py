"""`Share`: the spans of a buffer that one lane carries, with their residuals."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch

from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.temporaries import concatenate
from dance.plan import Span


@dataclass(kw_only=True)
class Share(EncodeBuffer):
    """A part of the buffer ``whole`` in memory, such as a lane's share; ``errors`` is its residual."""

    whole: EncodeBuffer
    errors: torch.Tensor | None

    def get_residual(self, span: Span) -> torch.Tensor | None:
        return None if self.errors is None else self.errors[span[0] : span[1]]

    def with_source(self, share: EncodeBuffer) -> EncodeBuffer:
        return self.whole.with_source(share)

    def list_state(self) -> list[torch.Tensor | None]:
        """Returns the vectors of the error feedback."""
        if self.residual is not None and self.residual.momentum:
            return [self.errors, self.residual.velocity]
        return [self.errors]


def read_whole(buffer: EncodeBuffer) -> Share:
    """Returns all elements of the source of ``buffer`` in memory, with their residuals."""
    source = buffer.get_source()
    span = (0, len(source.values))
    loaded = Share(
        source.codec,
        source.read(span),
        key=source.key,
        seed=source.seed,
        step=source.step,
        rank=source.rank,
        whole=buffer,
        errors=source.get_residual(span),
    )
    loaded.gathers = buffer.gathers
    return loaded


def select_spans(vector: torch.Tensor, spans: Sequence[Span]) -> torch.Tensor:
    """Returns one span as a view, several as a copy; one beyond the end of ``vector`` is zeros."""
    if len(spans) == 1:
        start, stop = spans[0]
        return vector[start:stop]
    parts = []
    for start, stop in spans:
        if stop <= len(vector):
            parts.append(vector[start:stop])
        else:
            parts.append(vector.new_zeros(stop - start))
    return concatenate(parts)


def _write_spans(vector: torch.Tensor, spans: Sequence[Span], values: torch.Tensor) -> None:
    """The inverse of `select_spans`, for spans of equal length."""
    for (start, stop), part in zip(spans, values.chunk(len(spans)), strict=True):
        if stop <= len(vector):
            vector[start:stop] = part


def make_share(whole: EncodeBuffer, values: torch.Tensor, spans: Sequence[Span], lane: int) -> Share:
    """Returns a buffer that encodes ``values`` with the residual that ``whole`` has in ``spans``."""
    if whole.residual is None:
        residual = None
        errors = whole.get_residual(spans[0])  # a subclass may keep its errors elsewhere
    else:
        residual = whole.residual.part(partial(select_spans, spans=spans))
        errors = residual.values
    key = f"{whole.key} lane {lane}"  # it seeds stochastic codecs, so each lane needs its own
    return Share(
        whole.codec, values, residual, key, whole.seed, whole.step, whole.rank, whole=whole, errors=errors
    )


def store_share_state(share: Share, spans: Sequence[Span]) -> None:
    """Copies the residuals and the non-finite index of an encoded share back to the whole buffer."""
    whole = share.whole
    whole.nonfinite_at = max(whole.nonfinite_at, share.nonfinite_at)
    is_copy = len(spans) > 1
    if is_copy and share.residual is not None and whole.residual is not None:
        _write_spans(whole.residual.values, spans, share.residual.values)
        if whole.residual.momentum:
            _write_spans(whole.residual.velocity, spans, share.residual.velocity)
