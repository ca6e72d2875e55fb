"""Codes pieces of torch tensors on their GPU, so that only payloads cross the bus (cuda/patches.h)."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import numpy as np

from dance.codecs import _native
from dance.codecs.lossless import CHUNK, payload_bound
from dance.patches.elements import Job, View

_CHUNKS = 128  # of one launch, which takes 1.5 MB of scratch memory for each


def on_one_gpu(*views: View) -> bool:
    """Returns whether the kernels can use all these tensors where they lie."""
    first = views[0].tensor
    for view in views:
        x = view.tensor
        if not (view.is_torch and x.is_cuda and x.device == first.device and x.is_contiguous()):
            return False
        if x.is_neg() or x.is_conj() or x.data_ptr() % x.element_size():
            return False
    return not _native.cuda_problem()


def encode(job: Job, device: Any) -> tuple[Any, list[int]]:
    """Returns the payload as a NumPy array, and (bytes, base, result, changed words)."""
    torch, parts, total = sys.modules["torch"], [], np.zeros(4, np.uint64)
    for part, reports, rest in _launches(job, device):
        out = torch.empty(payload_bound(part[2], part[4]), dtype=torch.uint8, device=device)
        _native.lossless_cuda_encode(part, out.data_ptr(), *rest)
        found = reports.cpu().numpy().view(np.uint64).sum(0)
        parts.append(out[: int(found[0])].cpu().numpy())
        total += found
    return np.concatenate(parts), total.tolist()


def decode(job: Job, payload: Any, device: Any) -> list[list[int]] | None:
    """Returns what ``lossless_decode`` returns for a payload on the host."""
    data = sys.modules["torch"].from_numpy(np.pad(payload, (0, 8))).to(device)
    total = np.zeros(4, np.uint64)
    for part, reports, rest in _launches(job, device):
        at = int(total[0])
        _native.lossless_cuda_decode((*part[:6], data.data_ptr() + at, payload.size - at, 0, 0), *rest)
        found = reports.cpu().numpy().view(np.uint64)
        if not found[:, 0].all():
            return None
        total += found.sum(0)
    return [total.tolist()] if total[0] == payload.size else None


def _launches(job: Job, device: Any) -> Iterator[tuple[Job, Any, tuple[int, int, int, int]]]:
    """Yields the job of each launch, the tensor of its reports, and the last arguments of its kernel."""
    torch = sys.modules["torch"]
    old, new, numel, start, width, *rest = job
    nbytes = min(_CHUNKS, -(-numel // CHUNK)) * _native.lossless_cuda_scratch_nbytes
    scratch = torch.empty(nbytes, dtype=torch.uint8, device=device)
    stream = torch.cuda.current_stream(device).cuda_stream
    for first in range(0, numel, _CHUNKS * CHUNK):
        some, offset = min(_CHUNKS * CHUNK, numel - first), first * width
        reports = torch.empty(-(-some // CHUNK), 4, dtype=torch.int64, device=device)
        part = old and old + offset, new and new + offset, some, start + first, width, *rest
        yield part, reports, (reports.data_ptr(), scratch.data_ptr(), device.index, stream)
