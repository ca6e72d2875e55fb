"""One tensor as bytes: exact, or in a codec after its columns or channels were brought to a common scale.

Codecs round relative to the largest value of a block, which would erase a table's small columns. After
scaling, the error of each column is a fixed share of that column's own range.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal, TypedDict

import torch
from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet

_NAMES = "float64 float32 float16 bfloat16 int64 int32 int16 int8 uint8 bool complex64 complex128"
DTYPES: dict[str, torch.dtype] = {name: getattr(torch, name) for name in _NAMES.split()}
MOST_DIMENSIONS = 16
_LEAST_NUMEL = 256  # smaller tensors travel exactly
_LEAST_SCALE = 1e-37

# "raw" and "int8" are exact. A packet is "scaled" by the largest magnitude of each column, or "ranged"
# between the column's minimum and maximum.
Form = Literal["raw", "int8", "scaled", "ranged"]
_SCALES_PER_COLUMN = {"scaled": 1, "ranged": 2}


class Header(TypedDict):
    """What a receiver needs beside the bytes of a tensor, in JSON values."""

    dtype: str
    shape: list[int]
    order: list[int]  # of the dimensions in memory, which selects the kernels of convolutions
    on_cpu: bool
    form: Form


def kind_of(tensor: Tensor, kind: str) -> str:
    """Returns "image" for samples with two or more spatial dimensions, and otherwise ``kind``."""
    if kind == "sample" and tensor.dim() >= 4 and min(tensor.shape[-2:]) > 1:
        return "image"
    return kind


def to_bytes(tensor: Tensor, kind: str, codec: Codec | None, seed: int) -> tuple[Header, bytes]:
    """Returns the header and the bytes of ``tensor``. Raises ValueError for an unusual tensor."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    if dtype not in DTYPES or tensor.layout != torch.strided or tensor.dim() > MOST_DIMENSIONS:
        raise ValueError(f"a {tensor.layout} tensor of {tensor.dtype} and {tensor.dim()} dimensions")
    order = list(tensor.dim_order())
    header = Header(dtype=dtype, shape=list(tensor.shape), order=order, on_cpu=tensor.is_cpu, form="raw")
    tensor = tensor.detach().cpu()
    compressed = _compress(tensor, kind, codec, seed)
    if compressed is None:
        return header, _write(tensor.permute(order))
    header["form"], payload = compressed
    return header, payload


def from_bytes(header: Header, data: memoryview, admit: Callable[[int], None]) -> Tensor:
    """Inverts `to_bytes` for untrusted arguments; ``admit`` gets the elements before they are allocated."""
    dtype = DTYPES[header["dtype"]]
    shape = header["shape"]
    form = header["form"]
    if len(shape) > MOST_DIMENSIONS or not all(type(size) is int and size >= 0 for size in shape):
        raise ValueError(f"a tensor has more than {MOST_DIMENSIONS} dimensions, or an invalid shape")
    admit(math.prod(max(1, size) for size in shape))
    tensor = torch.empty_permuted(shape, header["order"], dtype=dtype, device="cpu")
    if form == "raw":
        memory = tensor.permute(header["order"])
        memory.copy_(_read(data, dtype).view(memory.shape))
    elif form == "int8":
        tensor.copy_(_read(data, torch.int8).view(shape))
    else:
        tensor.copy_(_decode_columns(data, form, tensor.shape))
    return tensor


def _compress(tensor: Tensor, kind: str, codec: Codec | None, seed: int) -> tuple[Form, bytes] | None:
    """Returns the form and the bytes, or None if the tensor has to travel raw."""
    if codec is None or isinstance(codec, Uncompressed):
        return None
    if tensor.numel() < _LEAST_NUMEL or tensor.is_complex():
        return None
    if kind == "input":
        integers = tensor.to(torch.int8)
        if torch.equal(integers, tensor):  # labels and masks
            return "int8", _write(integers)
    if not tensor.is_floating_point():
        return None
    columns = tensor.float().reshape(_fold_shape(tensor.shape))
    if kind == "input" and _has_integer_column(columns):  # labels beside noise
        return None
    form: Form = "scaled" if kind == "feedback" else "ranged"
    normalized, scales = _normalize_columns(columns, form)
    if not math.isfinite(normalized.sum()):
        return None
    packet = encode(normalized.flatten(), codec, seed=seed)
    payload = _write(scales) + packet.to_bytes()
    if len(payload) >= tensor.nbytes:
        return None
    return form, payload


def _has_integer_column(columns: Tensor) -> bool:
    is_integer = columns == columns.round()
    return bool(is_integer.all(2).all(0).any())


def _normalize_columns(columns: Tensor, form: Form) -> tuple[Tensor, Tensor]:
    """Returns ``columns`` mapped into [-1, 1], and the scales that undo this."""
    if form == "scaled":
        magnitude = columns.abs().amax((0, 2), keepdim=True)
        return columns / magnitude.clamp_min(_LEAST_SCALE), magnitude
    minimum = columns.amin((0, 2), keepdim=True)
    maximum = columns.amax((0, 2), keepdim=True)
    width = (maximum - minimum).clamp_min(_LEAST_SCALE)
    fraction = (columns - minimum).div_(width)
    return fraction.mul_(2).sub_(1), torch.stack([minimum, maximum])


def _decode_columns(data: memoryview, form: Form, shape: torch.Size) -> Tensor:
    """Returns the float32 tensor whose scales and packet are in ``data``."""
    before, column_count, after = _fold_shape(shape)
    scales_nbytes = torch.float32.itemsize * column_count * _SCALES_PER_COLUMN[form]
    scales = _read(data[:scales_nbytes], torch.float32).view(-1, 1, column_count, 1)
    packet = Packet.from_bytes(data[scales_nbytes:], (None, (shape.numel(),), "float32"))
    buffer = torch.empty(shape.numel(), dtype=torch.float32, device="cpu")
    normalized: Tensor = decode(packet, out=buffer).view(before, column_count, after)
    if form == "scaled":
        return normalized.mul_(scales[0]).view(shape)
    # The ends of a range are exact, so that the output of a sigmoid stays a probability.
    minimum, maximum = scales
    fraction = normalized.clamp_(-1, 1).add_(1).mul_(0.5)
    return torch.lerp(minimum, maximum, fraction).view(shape)


def _fold_shape(shape: torch.Size) -> tuple[int, int, int]:
    """Returns ``shape`` as (before, columns, after); the columns are the second or the last dimension."""
    if len(shape) <= 1:
        return math.prod(shape), 1, 1
    if len(shape) <= 3 and math.prod(shape[1:]) in shape[1:]:  # a table, perhaps with a dimension of size 1
        return shape[0], math.prod(shape[1:]), 1
    if shape[1] <= shape[-1]:
        return shape[0], shape[1], math.prod(shape[2:])
    return math.prod(shape[:-1]), shape[-1], 1


def _write(tensor: Tensor) -> bytes:
    if not tensor.numel():
        return b""
    flat = tensor.resolve_conj().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy().tobytes()


def _read(data: memoryview, dtype: torch.dtype) -> Tensor:
    if not len(data):
        return torch.empty(0, dtype=dtype, device="cpu")
    if dtype is torch.bool:  # a peer may send bytes other than 0 and 1
        dtype = torch.uint8
    return torch.frombuffer(bytearray(data), dtype=dtype)
