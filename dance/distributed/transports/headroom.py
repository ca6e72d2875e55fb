"""`Headroom` wraps a transport, so that float16 values can carry a sum that its caller turns into a mean."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from dance.codecs import Codec, Fp16, Sparse, Threshold
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.pieces import divided
from dance.distributed.engine.request import Bundle, Request
from dance.distributed.transports.transport import Transport

_LEAST_THRESHOLD = float(np.finfo(np.float32).smallest_subnormal)


def needs_headroom(request: Request, bundles: Sequence[Bundle]) -> bool:
    """Returns whether the call asks for headroom, and its codec lacks the range of float32."""
    if request.headroom == 1:
        return False
    [bundle] = bundles
    values_codec = bundle.codec.dense if isinstance(bundle.codec, Sparse) else bundle.codec
    return isinstance(values_codec, Fp16)


def divide_codec(codec: Codec, headroom: int) -> Codec:
    """Returns a codec that selects the same elements once they are divided by ``headroom``."""
    if isinstance(codec, Threshold):
        return replace(codec, value=max(codec.value / headroom, _LEAST_THRESHOLD))
    return codec


class Headroom(Transport):
    """All-reduces one buffer with ``inner``, in units of the request's ``headroom``."""

    def __init__(self, inner: Transport) -> None:
        self._inner = inner
        self.stats = inner.stats
        self.stopwatch = inner.stopwatch

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        [buffer] = buffers
        sent = replace(buffer, codec=divide_codec(buffer.codec, request.headroom))
        vectors = [buffer.values]
        if buffer.residual is not None:
            assert not buffer.residual.momentum
            # A part drops no spikes, which would restore a residual in other units.
            sent.residual = buffer.residual.part(torch.Tensor.detach)
            vectors.append(buffer.residual.values)
        with divided(vectors, request.headroom):
            self._inner.run(request, [sent], out)
        buffer.nonfinite_at = sent.nonfinite_at
        if buffer.residual is not None and not self.is_enqueued:  # otherwise `collect_error_flags` does it
            buffer.residual.drop_spike(buffer.codec)

    def collect_error_flags(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor | None:
        return self._inner.collect_error_flags(buffers)
