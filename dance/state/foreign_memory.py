"""Writes to tensors whose memory may be read-only, as that of a mapped file is. torch would crash there."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor

from dance.distributed.groups.model_tensors import digest


def are_same(first: Tensor, second: Tensor) -> bool:
    """Unlike for `torch.equal`, a NaN equals itself."""
    if (first.shape, first.dtype, first.device) != (second.shape, second.dtype, second.device):
        return False
    return torch.equal(first, second) or digest(first.resolve_conj()) == digest(second.resolve_conj())


def write_back(tensor: Tensor, values: Tensor) -> None:
    """For ``values`` that differ only if the script writes to ``tensor`` too."""
    if not (_may_refuse_writes(tensor) and are_same(tensor, values)):
        tensor.data.copy_(values)


def load_values(tensor: Tensor, values: Tensor) -> None:
    """For any ``values``. A read-only tensor gets other memory if they differ."""
    if not is_read_only(tensor):
        write_back(tensor, values)
    elif not are_same(tensor, values):
        tensor.data = values.to(tensor, copy=True)


def make_writable(tensor: Tensor) -> None:
    if is_read_only(tensor):
        tensor.data = tensor.data.clone()


def _may_refuse_writes(tensor: Tensor) -> bool:
    """Memory that torch has allocated is resizable. It refuses writes to expanded tensors."""
    return tensor.layout is torch.strided and (
        not tensor.untyped_storage().resizable() or 0 in tensor.stride()
    )


def is_read_only(tensor: Tensor) -> bool:
    if not (_may_refuse_writes(tensor) and tensor.is_cpu):
        return False
    address = tensor.data_ptr()
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, rights, *_ = line.split()
        start, end = (int(bound, 16) for bound in span.split(b"-"))
        if start <= address < end:
            return b"w" not in rights
    return False
