"""What a receiver learns about a tensor beside its bytes, in any codec."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple, NotRequired, TypedDict

import torch
from torch import Tensor

from dance.distributed.devices.device_packets import coding_device
from dance.gan.common.trees import DTYPES

CORE_DTYPES = (torch.float32, torch.float16, torch.bfloat16)  # by their numbers in the core
MAX_DIMENSIONS = 16
_NAMES_BY_DTYPE = {dtype: name for name, dtype in DTYPES.items()}
_MIN_IMAGE_DIMENSIONS = 4  # batch, channel, height and width


class Header(TypedDict):
    """The description that a receiver needs beside the bytes of a tensor, in JSON values."""

    dtype: str
    shape: list[int]
    order: list[int]  # of the dimensions in memory, which selects the kernels of convolutions
    on_cpu: bool
    form: str
    kind: NotRequired[str]
    error: NotRequired[float]  # the root mean square, if the sender has measured it


class Encoding(NamedTuple):
    header: Header
    data: bytes | memoryview


class Arrival(NamedTuple):
    """The untrusted bytes of a tensor, and the result of `allocate` for its header."""

    header: Header
    data: memoryview
    tensor: Tensor


def refine_kind(tensor: Tensor, kind: str) -> str:
    """Returns "image" for samples with two or more spatial dimensions, and otherwise ``kind``."""
    if kind == "sample" and tensor.dim() >= _MIN_IMAGE_DIMENSIONS and min(tensor.shape[-2:]) > 1:
        return "image"
    return kind


def make_header(tensor: Tensor) -> Header:
    """Returns the header of ``tensor`` in the raw form. Raises ValueError for an unusual tensor."""
    dtype = _NAMES_BY_DTYPE.get(tensor.dtype)
    if dtype is None or tensor.layout != torch.strided or tensor.dim() > MAX_DIMENSIONS:
        raise ValueError(f"a {tensor.layout} tensor of {tensor.dtype} and {tensor.dim()} dimensions")
    shape = tensor.shape
    order = list(_find_memory_order(shape, tensor.stride()))
    return {"dtype": dtype, "shape": list(shape), "order": order, "on_cpu": tensor.is_cpu, "form": "raw"}


@lru_cache(maxsize=256)
def _find_memory_order(shape: torch.Size, strides: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(torch.empty_strided(shape, strides, device="meta").dim_order())


def count_elements(header: Header) -> int:
    """Checks an untrusted ``header``, and returns a bound on the elements that `allocate` would need."""
    shape = header["shape"]
    if len(shape) > MAX_DIMENSIONS:
        raise ValueError(f"a tensor has more than {MAX_DIMENSIONS} dimensions")
    numel = 1
    for size in shape:
        if type(size) is not int or size < 0:
            raise ValueError("a tensor has an invalid shape")
        numel *= size or 1  # an empty dimension must not hide a huge one
    return numel


def allocate(header: Header, device: torch.device) -> Tensor:
    """Returns an empty tensor for ``header``, where tensors for ``device`` are decoded."""
    dtype = DTYPES[header["dtype"]]
    return torch.empty_permuted(header["shape"], header["order"], dtype=dtype, device=coding_device(device))
