"""Stand-ins for the CUDA kernels of patches on simulated devices: the CPU's kernels, chunk by chunk."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any


def replace_kernels(launch: Callable[..., None]) -> None:
    """``launch`` tells the simulation which memory a kernel uses."""
    from dance.codecs import _native
    from dance.codecs.lossless import CHUNK, payload_bound

    def chunks(job: Any, reports: int, device: int, stream: int) -> Any:
        old, new, numel, start, width, bits = job[:6]
        spans = [(address, numel * width) for address in (old, new) if address]
        launch("patch", device, stream, [], [*spans, (reports, 32 * -(-numel // CHUNK))])
        for k, first in enumerate(range(0, numel, CHUNK)):
            addresses = (address and address + first * width for address in (old, new))
            part = *addresses, min(CHUNK, numel - first), start + first, width, bits
            yield part, (ctypes.c_uint64 * 4).from_address(reports + 32 * k)

    def encode(job: Any, out: int, reports: int, scratch: int, device: int, stream: int) -> None:
        launch("patch", device, stream, [], [(out, payload_bound(job[2], job[4]))])
        for part, report in chunks(job, reports, device, stream):
            report[:] = _native.lossless_encode([(*part, 0, 0, 0, 0)], out, payload_bound(part[2], part[4]))[
                0
            ]
            out += report[0]

    def decode(job: Any, reports: int, scratch: int, device: int, stream: int) -> None:
        at = job[6]
        for part, report in chunks(job, reports, device, stream):
            frame = ctypes.string_at(at, 3)
            length = 1 + [byte < 128 for byte in frame].index(True)
            nbytes = length + sum((byte & 127) << 7 * k for k, byte in enumerate(frame[:length])) // 4
            report[:] = (_native.lossless_decode([(*part, at, nbytes, 0, 0)]) or [[0] * 4])[0]
            at += nbytes

    native: Any = _native
    native.lossless_cuda_encode, native.lossless_cuda_decode = encode, decode
