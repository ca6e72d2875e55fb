"""Makes an overflow of float16 visible in the collectives, as a loss scaler needs it. The kernels saturate.

A float16 result becomes infinite, as in torch. A packet cannot hold infinity, so the kernel that encodes
it reports a value that is too large for float16 codes like a non-finite input. A GPU is never waited for.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from dance.codecs import Codec, Fp16, Lossless, Sparse, Uncompressed
from dance.codecs.base import DTYPES

OVERFLOW_NOTE = (
    ". A value or sum beyond 65,504 is reported too, since float16 clips it; "
    "scale it down, or use the codec bf16 or int16"
)
_LARGEST = 65504.0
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


def reaches_largest(values: torch.Tensor) -> bool:
    """Returns whether any value is NaN, or as large as the largest float16."""
    if values.numel() == 0:
        return False
    least, greatest = torch.aminmax(values.detach())
    return not (float(least) > -_LARGEST and float(greatest) < _LARGEST)
