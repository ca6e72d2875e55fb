"""Stand-ins for the CUDA kernels of patches and ``lossless`` on simulated devices: the CPU's kernels."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any


def read_chunk_nbytes(address: int) -> int:
    """Returns the size of the chunk at ``address``, with its frame."""
    frame = ctypes.string_at(address, 3)
    length = 1 + [byte < 128 for byte in frame].index(True)
    return length + sum((byte & 127) << 7 * k for k, byte in enumerate(frame[:length])) // 4


def replace_kernels(launch: Callable[..., None]) -> None:
    """``launch`` tells the simulation which memory a kernel uses."""
    from dance.codecs import _native
    from dance.codecs.lossless import CHUNK, count_chunks, payload_bound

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
            nbytes = read_chunk_nbytes(at)
            report[:] = (_native.lossless_decode([(*part, at, nbytes, 0, 0)]) or [[0] * 4])[0]
            at += nbytes

    def encode_packet(job: Any, size_address: int, scratch: int, device: int, stream: int) -> None:
        _, address, numel, _, width, _, payload, capacity, _, _ = job
        writes = [(payload, capacity), (size_address, 8), (scratch, scratch_nbytes(job))]
        launch("encode", device, stream, [(address, numel * width)], writes)
        encoded = ctypes.create_string_buffer(capacity)  # the CPU writes behind the payload, a GPU does not
        nbytes = _native.lossless_encode([job], ctypes.addressof(encoded), capacity, digests=False)[0][0]
        ctypes.memmove(payload, encoded, nbytes)
        ctypes.c_int64.from_address(size_address).value = nbytes

    def decode_packet(job: Any, scratch: int, device: int, stream: int) -> None:
        _, address, numel, _, width, _, payload, capacity, _, _ = job
        writes = [(address, numel * width), (scratch, scratch_nbytes(job))]
        launch("decode", device, stream, [(payload, capacity)], writes)
        nbytes = 0
        for _ in range(count_chunks(numel)):
            if nbytes < capacity:
                nbytes += read_chunk_nbytes(payload + nbytes)
        _native.lossless_decode([(*job[:7], min(nbytes, capacity), 0, 0)], digests=False)

    def scratch_nbytes(job: Any) -> int:
        """About what the kernels take; a build without CUDA cannot say."""
        _, _, numel, _, width = job[:5]
        return int(min(count_chunks(numel), 1024) * (width + 1) * CHUNK)

    native: Any = _native
    native.lossless_cuda_encode_packet = encode_packet
    native.lossless_cuda_decode_packet = decode_packet
    native.lossless_cuda_packet_scratch_nbytes = scratch_nbytes
    native.lossless_cuda_encode, native.lossless_cuda_decode = encode, decode
