"""Encodes and decodes torch tensors on their GPU, so that only encoded bytes cross the bus (cuda/patches.h).

The kernels divide an array, and write a `Report` with sizes and digests for each part. They run in the
current stream, and the host waits for the reports of each launch.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from dance.codecs import _native
from dance.codecs.arrays import kind_of
from dance.codecs.fallback import warn_of_unusable_kernels
from dance.codecs.lossless import CHUNK, count_chunks, payload_bound
from dance.patches.elements import View
from dance.patches.jobs import Job, Report

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

_LAUNCH_CHUNKS = 128  # each takes 1.5 MB of scratch memory
_REPORT_FIELDS = len(Report._fields)
_READ_SLACK = 8  # bytes that the decoder may read behind a payload


def are_on_one_gpu(*views: View) -> bool:
    """Returns whether the kernels can use all these tensors in place."""
    for view in views:
        tensor = view.tensor
        if not view.is_torch or not tensor.is_cuda or tensor.device != views[0].tensor.device:
            return False
        if not tensor.is_contiguous() or tensor.is_neg() or tensor.is_conj():
            return False
        if tensor.data_ptr() % tensor.element_size():
            return False
    problem = _native.cuda_problem()
    if problem:
        warn_of_unusable_kernels(problem)
    return not problem


def encode(job: Job, device: torch.device) -> tuple[NDArray[np.uint8], Report]:
    """Returns the payload in host memory, and the sum of the chunks' reports."""
    payload = _allocate(payload_bound(job.num_words, job.word_nbytes), device)
    launcher = _Launcher(job.num_words, device)
    for part in _split_job(job):
        launcher.encode(part, payload.data_ptr() + launcher.nbytes)
    return payload[: launcher.nbytes].cpu().numpy(), launcher.report


def decode(job: Job, payload: NDArray[np.uint8], device: torch.device) -> Report | None:
    """Uploads a payload and decodes it. Returns None if it is invalid, or does not fit the old array."""
    gpu_payload = sys.modules["torch"].from_numpy(np.pad(payload, (0, _READ_SLACK))).to(device)
    launcher = _Launcher(job.num_words, device)
    for part in _split_job(job):
        offset = launcher.nbytes
        if not launcher.decode(part, gpu_payload.data_ptr() + offset, payload.size - offset):
            return None
    if launcher.nbytes != payload.size:
        return None
    return launcher.report


class _Launcher:
    """Runs the parts of one job in the same scratch memory, and adds up their reports."""

    def __init__(self, num_words: int, device: torch.device) -> None:
        num_chunks = min(_LAUNCH_CHUNKS, count_chunks(num_words))
        self._totals = np.zeros(_REPORT_FIELDS, np.uint64)
        self._reports = _allocate(num_chunks * self._totals.nbytes, device)
        self._scratch = _allocate(num_chunks * _native.lossless_cuda_scratch_nbytes, device)
        _, stream_address = kind_of(self._scratch, "payload").stream(device.index)
        self._arguments = (self._reports.data_ptr(), self._scratch.data_ptr(), device.index, stream_address)

    @property
    def report(self) -> Report:
        """The sum of all reports so far."""
        return Report(*self._totals.tolist())

    @property
    def nbytes(self) -> int:
        """The bytes of the payload that have been written or read."""
        return self.report.payload_nbytes

    def encode(self, part: Job, payload_address: int) -> None:
        _native.lossless_cuda_encode(part, payload_address, *self._arguments)
        self._totals += self._read_reports(part).sum(0)

    def decode(self, part: Job, payload_address: int, max_nbytes: int) -> bool:
        """Decodes a part, and returns whether all its chunks are valid."""
        part = part._replace(payload_address=payload_address, payload_nbytes=max_nbytes)
        _native.lossless_cuda_decode(part, *self._arguments)
        reports = self._read_reports(part)
        self._totals += reports.sum(0)
        chunk_nbytes = reports[:, 0]  # 0 for an invalid chunk
        return bool(chunk_nbytes.all())

    def _read_reports(self, part: Job) -> NDArray[np.uint64]:
        """Waits for the last launch, and returns its reports, one row per chunk."""
        reports = self._reports[: count_chunks(part.num_words) * self._totals.nbytes].cpu().numpy()
        return reports.view(np.uint64).reshape(-1, _REPORT_FIELDS)


def _split_job(job: Job) -> Iterator[Job]:
    """Yields a smaller job for each launch. An address of 0 means no array, and stays 0."""
    launch_words = _LAUNCH_CHUNKS * CHUNK
    for start in range(0, job.num_words, launch_words):
        offset = start * job.word_nbytes
        yield Job(
            old_address=job.old_address + offset if job.old_address else 0,
            new_address=job.new_address + offset if job.new_address else 0,
            num_words=min(launch_words, job.num_words - start),
            first_word=job.first_word + start,
            word_nbytes=job.word_nbytes,
            exponent_bits=job.exponent_bits,
        )


def _allocate(nbytes: int, device: torch.device) -> torch.Tensor:
    library = sys.modules["torch"]  # patches import without it
    memory: torch.Tensor = library.empty(nbytes, dtype=library.uint8, device=device)
    return memory
