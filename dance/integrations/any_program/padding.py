"""Clears the padding that DeepSpeed ZeRO-3 puts into a reduce-scatter, which is uninitialized memory.

An exact sum ignores it. In a lossy one, a large number there would round the gradients of its block to zero,
and a NaN would be reported as an overflow.
"""

from __future__ import annotations

import sys
from types import FrameType

import torch

_MODULE, _FUNCTION = "deepspeed.runtime.comm.coalesced_collectives", "reduce_scatter_coalesced"


def clear_padding(x: torch.Tensor, world: int) -> None:
    """Zeroes the padding in the input ``x``, if that function has called the present reduce-scatter."""
    numels = _padded_numels()
    chunks = [-(-numel // world) for numel in numels]
    if not numels or x.numel() != world * sum(chunks):
        return
    # The row of each rank has one chunk of every tensor, and the last chunks of a tensor may be short.
    for numel, own in zip(numels, x.view(world, -1).split_with_sizes(chunks, dim=1), strict=True):
        if numel < own.numel():
            rank, start = divmod(numel, own.shape[1])
            own[rank, start:] = 0
            own[rank + 1 :] = 0


def _padded_numels() -> list[int]:
    frame: FrameType | None = sys._getframe() if _MODULE in sys.modules else None
    while frame is not None:
        if frame.f_code.co_name == _FUNCTION and frame.f_globals.get("__name__") == _MODULE:
            return [each.numel() for each in frame.f_locals.get("tensors", ())]
        frame = frame.f_back
    return []
