"""Encodes and decodes torch tensors on their GPU, so that only payloads cross the bus (cuda/patches.h)."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from dance.codecs import _native, lossless_cuda
from dance.codecs.arrays import kind_of
from dance.codecs.lossless import payload_bound
from dance.patches.elements import Job, View


def on_one_gpu(*views: View) -> bool:
    """Returns whether the kernels can use all these tensors in place."""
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
    torch = sys.modules["torch"]
    out = torch.empty(payload_bound(job[2], job[4]), dtype=torch.uint8, device=device)
    found = lossless_cuda.encode(job, out.data_ptr(), kind_of(out, "payload"), device.index)
    return out[: found[0]].cpu().numpy(), found


def decode(job: Job, payload: Any, device: Any) -> list[list[int]] | None:
    """Like the core's ``lossless_decode``, on ``device``, for a payload in host memory."""
    data = sys.modules["torch"].from_numpy(np.pad(payload, (0, 8))).to(device)
    return lossless_cuda.decode(
        (*job[:6], data.data_ptr(), payload.size), kind_of(data, "payload"), device.index
    )
