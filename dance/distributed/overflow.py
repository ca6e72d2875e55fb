"""Makes an overflow of float16 visible in the collectives, as a loss scaler needs it. The kernels saturate.

A float16 result becomes infinite, as in torch. A packet cannot hold infinity, so a value that is too large
for its float16 codes is reported like a non-finite input. A GPU is never waited for.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from dance.codecs import Codec, Fp16, Lossless, Sparse, Uncompressed
from dance.codecs.arrays.kind import NO_INDEX
from dance.codecs.base import DTYPES
from dance.codecs.packet import Packet, kernel_flags

OVERFLOW_NOTE = (
    ". A value or sum beyond 65,504 is reported too, since float16 clips it; "
    "scale it down, or use the codec bf16 or int16"
)
_LARGEST = 65504.0
_LEAST_OVERFLOW = 65520.0  # rounds to infinity
_FLOAT16 = DTYPES.index("float16")


def has_float16_codes(codec: Codec, dtype: int) -> bool:
    """Returns whether ``codec`` sends the values of an array of ``dtype`` as float16."""
    dense = codec.dense if isinstance(codec, Sparse) else codec
    return isinstance(dense, Fp16) or (dtype == _FLOAT16 and isinstance(dense, (Uncompressed, Lossless)))


def write_sum(write: Callable[[torch.Tensor], object], out: torch.Tensor) -> None:
    """Has ``write`` store a sum in ``out``, with infinity where it does not fit into float16."""
    if out.dtype != torch.float16 or out.is_cpu:
        write(out)
        if out.dtype != torch.float16 or not reaches_largest(out):
            return
    total = torch.empty(out.shape, dtype=torch.float32, device=out.device)
    write(total)
    with torch.inference_mode():
        out.data.copy_(total)


def report_overflow(packet: Packet, read: Callable[[], torch.Tensor], residual: torch.Tensor | None) -> int:
    """Finds values too large for the float16 codes of ``packet``, and clears their places in ``residual``.

    ``read`` returns the values that were just encoded, without the residual. Returns the index of the first
    overflow, or -1. On a GPU that index goes into the packet's flags instead.
    """
    flags = kernel_flags(packet)
    is_dense = not isinstance(packet.codec, Sparse) and packet.codec.fixed_size
    if packet.numel == 0 or (flags is None and is_dense and not reaches_largest(_view_codes(packet))):
        return -1
    with torch.inference_mode():
        sizes = read().reshape(-1).float().abs()
        overflows = (sizes >= _LEAST_OVERFLOW) & sizes.isfinite()
        if residual is not None:
            residual.data.masked_fill_(overflows, 0.0)
        index = torch.where(overflows.any(), overflows.byte().argmax(), NO_INDEX)
        if flags is not None:
            flags[:1].clamp_(max=index)
            return -1
    return int(index) if index != NO_INDEX else -1


def _view_codes(packet: Packet) -> torch.Tensor:
    codes: torch.Tensor = packet.payload.view(torch.float16)
    return codes


def reaches_largest(values: torch.Tensor) -> bool:
    """Returns whether any value is NaN, or as large as the largest float16."""
    if values.numel() == 0:
        return False
    least, greatest = torch.aminmax(values.detach())
    return not (float(least) > -_LARGEST and float(greatest) < _LARGEST)
