"""Encodes and decodes torch tensors on their GPU, so that only payloads cross the bus (cuda/patches.h).

The kernels run in the current stream, and the host waits for the reports of each launch.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from dance.codecs import _native
from dance.codecs.arrays import kind_of
from dance.codecs.lossless import CHUNK, count_chunks, payload_bound
from dance.patches.elements import Job, View

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

_LAUNCH_CHUNKS = 128  # each takes 1.5 MB of scratch memory
_REPORT_FIELDS = 4  # for each chunk: bytes, digest of the base, digest of the result, changed words
_READ_SLACK = 8  # bytes that the decoder may read behind a payload


def on_one_gpu(*views: View) -> bool:
    """Returns whether the kernels can use all these tensors in place."""
    first = views[0].tensor
    for view in views:
        tensor = view.tensor
        if not (
            view.is_torch and tensor.is_cuda and tensor.device == first.device and tensor.is_contiguous()
        ):
            return False
        if tensor.is_neg() or tensor.is_conj() or tensor.data_ptr() % tensor.element_size():
            return False
    return not _native.cuda_problem()


def encode(job: Job, device: torch.device) -> tuple[NDArray[np.uint8], list[int]]:
    """Returns the payload in host memory, and the sum of the chunks' reports."""
    _, _, numel, _, width = job[:5]
    payload = _allocate(payload_bound(numel, width), device)
    launcher = _Launcher(numel, device)
    for part in _split_job(job):
        launcher.encode(part, payload.data_ptr() + launcher.nbytes)
    return payload[: launcher.nbytes].cpu().numpy(), launcher.totals.tolist()


def decode(job: Job, payload: NDArray[np.uint8], device: torch.device) -> list[list[int]] | None:
    """Like the core's ``lossless_decode``, on ``device``, for a payload in host memory."""
    _, _, numel = job[:3]
    uploaded = sys.modules["torch"].from_numpy(np.pad(payload, (0, _READ_SLACK))).to(device)
    launcher = _Launcher(numel, device)
    for part in _split_job(job):
        if not launcher.decode(part, uploaded.data_ptr() + launcher.nbytes, payload.size - launcher.nbytes):
            return None
    if launcher.nbytes != payload.size:
        return None
    return [launcher.totals.tolist()]


class _Launcher:
    """Runs the parts of one job in the same scratch memory, and adds up their reports in ``totals``."""

    def __init__(self, numel: int, device: torch.device) -> None:
        num_chunks = min(_LAUNCH_CHUNKS, count_chunks(numel))
        self.totals = np.zeros(_REPORT_FIELDS, np.uint64)
        self._reports = _allocate(num_chunks * self.totals.nbytes, device)
        self._scratch = _allocate(num_chunks * _native.lossless_cuda_scratch_nbytes, device)
        _, stream_address = kind_of(self._scratch, "payload").stream(device.index)
        self._arguments = (self._reports.data_ptr(), self._scratch.data_ptr(), device.index, stream_address)

    @property
    def nbytes(self) -> int:
        """The bytes of the payload that have been written or read."""
        return int(self.totals[0])

    def encode(self, part: tuple[int, ...], payload_address: int) -> None:
        _native.lossless_cuda_encode((*part, 0, 0, 0, 0), payload_address, *self._arguments)
        self.totals += self._read_reports(part).sum(0)

    def decode(self, part: tuple[int, ...], payload_address: int, max_nbytes: int) -> bool:
        """Returns whether all chunks are valid."""
        _native.lossless_cuda_decode((*part, payload_address, max_nbytes, 0, 0), *self._arguments)
        reports = self._read_reports(part)
        self.totals += reports.sum(0)
        return bool(reports[:, 0].all())

    def _read_reports(self, part: tuple[int, ...]) -> NDArray[np.uint64]:
        _, _, numel = part[:3]
        reports = self._reports[: count_chunks(numel) * self.totals.nbytes].cpu().numpy()
        return reports.view(np.uint64).reshape(-1, _REPORT_FIELDS)


def _split_job(job: Job) -> Iterator[tuple[int, ...]]:
    """Yields the fields that describe the arrays, for each launch. An address of 0 means no array."""
    old_address, new_address, numel, start, width, exponent_bits = job[:6]
    launch_numel = _LAUNCH_CHUNKS * CHUNK
    for first in range(0, numel, launch_numel):
        old_part = old_address + first * width if old_address else 0
        new_part = new_address + first * width if new_address else 0
        yield old_part, new_part, min(launch_numel, numel - first), start + first, width, exponent_bits


def _allocate(nbytes: int, device: torch.device) -> torch.Tensor:
    library = sys.modules["torch"]  # patches import without it
    memory: torch.Tensor = library.empty(nbytes, dtype=library.uint8, device=device)
    return memory
