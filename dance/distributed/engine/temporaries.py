"""Temporary vectors whose memory the next one can reuse.

torch aligns its CPU tensors, and glibc then cannot fit one into the hole that another of the same size has
left. A loop over slices would grow the heap by hundreds of megabytes. NumPy's plain malloc does not.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch


def new_temporary(numel: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns an uninitialised vector."""
    if device.type != "cpu" or numel == 0:
        return torch.empty(numel, dtype=dtype, device=device)
    return torch.from_numpy(np.empty(numel * dtype.itemsize, np.uint8)).view(dtype)


def convert(vector: torch.Tensor, dtype: torch.dtype, *, copy: bool = False) -> torch.Tensor:
    """Like `torch.Tensor.to`, into a temporary."""
    if vector.dtype == dtype and not copy:
        return vector
    return new_temporary(len(vector), dtype, vector.device).copy_(vector)


def concatenate(vectors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Like `torch.cat`, into a temporary."""
    numel = sum(map(len, vectors))
    return torch.cat(list(vectors), out=new_temporary(numel, vectors[0].dtype, vectors[0].device))
