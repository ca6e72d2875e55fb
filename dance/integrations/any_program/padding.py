"""Clears the padding that DeepSpeed ZeRO-3 puts into a reduce-scatter, which is uninitialized memory.

An exact sum ignores it. In a lossy one, a large number there would round the gradients of its block to zero,
and a NaN would be reported as an overflow. No argument tells where the padding is, so it is derived from a
variable of DeepSpeed's function, and each assumption about that function is checked.
"""

from __future__ import annotations

import math
import sys
import warnings
from types import FrameType

import torch

_PACKAGE = "deepspeed.runtime.zero.stage3"
_MODULE = "deepspeed.runtime.comm.coalesced_collectives"
_FUNCTION = "reduce_scatter_coalesced"


def clear_padding(buffer: torch.Tensor, world: int) -> bool:
    """Zeroes the padding in the input of a reduce-scatter, if DeepSpeed's function has called it.

    Returns False, with a warning, if there may be padding that it cannot find.
    """
    if _PACKAGE not in sys.modules and _MODULE not in sys.modules:
        return True
    if not hasattr(sys.modules.get(_MODULE), _FUNCTION):
        _warn(f"it has no {_MODULE}.{_FUNCTION}")
        return False
    frame = _find_frame()
    if frame is None:
        return True
    grad_numels = [grad.numel() for grad in frame.f_locals.get("tensors", ())]
    chunk_numels = [math.ceil(numel / world) for numel in grad_numels]
    if buffer.numel() != world * sum(chunk_numels):
        _warn(f"the variable `tensors` of {_FUNCTION} does not describe its buffer")
        return False
    # The row of each rank has one chunk of every gradient, and the last chunks of a gradient may be short.
    chunks_by_grad = buffer.view(world, -1).split_with_sizes(chunk_numels, dim=1)
    for numel, chunks in zip(grad_numels, chunks_by_grad, strict=True):
        if numel < chunks.numel():
            rank, start = divmod(numel, chunks.shape[1])
            chunks[rank, start:] = 0
            chunks[rank + 1 :] = 0
    return True


def _find_frame() -> FrameType | None:
    """Returns the frame of DeepSpeed's function, if that is among the callers."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == _FUNCTION and frame.f_globals.get("__name__") == _MODULE:
            return frame
        frame = frame.f_back
    return None


def _warn(cause: str) -> None:
    """Warns that reduce-scatter stays lossless, for this ``cause``."""
    warnings.warn(
        f"dance: reduce-scatter stays lossless, because this DeepSpeed's padding cannot be found: {cause}; "
        "lossy sums work with DeepSpeed 0.20",
        stacklevel=2,
    )
