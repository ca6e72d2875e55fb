"""Launches the lossless kernels of a GPU (cuda/patches.h) in the current stream, and waits for them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

from dance.codecs import _native
from dance.codecs.arrays import Kind
from dance.codecs.lossless import CHUNK

_CHUNKS = 128  # per launch; each takes 1.5 MB of scratch memory
_REPORT_NBYTES = 32


def encode(job: tuple[int, ...], out: int, kind: Kind, device: int) -> list[int]:
    """Writes the payload to the device address ``out``; returns (bytes, base, result, changed words)."""
    total = np.zeros(4, np.uint64)
    for part, reports, rest in _launches(job, kind, device):
        _native.lossless_cuda_encode(part, out + int(total[0]), *rest)
        total += kind.to_host(reports).view(np.uint64).reshape(-1, 4).sum(0)
    return list(total.tolist())


def decode(job: tuple[int, ...], kind: Kind, device: int) -> list[list[int]] | None:
    """Like the core's ``lossless_decode``. With a base, it reads eight bytes past the payload."""
    total, (payload, nbytes) = np.zeros(4, np.uint64), job[6:8]
    for part, reports, rest in _launches(job, kind, device):
        at = int(total[0])
        _native.lossless_cuda_decode((*part[:6], payload + at, nbytes - at, 0, 0), *rest)
        found = kind.to_host(reports).view(np.uint64).reshape(-1, 4)
        if not found[:, 0].all():
            return None
        total += found.sum(0)
    return [total.tolist()] if total[0] == nbytes else None


def _launches(job: Any, kind: Kind, device: int) -> Iterator[tuple[Any, Any, tuple[int, int, int, int]]]:
    """Yields the job of each launch, the array of its reports, and the last arguments of its kernel."""
    old, new, numel, start, width, *rest = job
    most = min(_CHUNKS, -(-numel // CHUNK))
    scratch = kind.new_payload(most * _native.lossless_cuda_scratch_nbytes, device)
    for first in range(0, numel, _CHUNKS * CHUNK):
        some, offset = min(_CHUNKS * CHUNK, numel - first), first * width
        reports, address = kind.new_payload(-(-some // CHUNK) * _REPORT_NBYTES, device)
        part = old and old + offset, new and new + offset, some, start + first, width, *rest
        yield part, reports, (address, scratch[1], device, kind.stream(device)[1])
