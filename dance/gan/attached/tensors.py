"""Tensors as bytes: exact, or in a codec after their columns or channels were brought to a common scale.

Codecs round relative to the largest value of a block, which would erase a table's small columns. After
scaling, the error of each column is a fixed share of that column's own range. A CUDA tensor is scaled,
encoded and decoded on its GPU.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, TypedDict

import torch
from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet
from dance.distributed.device_packets import coding_device
from dance.distributed.pcie import Downloads, move_packet, upload_tensor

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


@dataclass(frozen=True)
class _Body:
    """What travels of a tensor: ``exact_bytes``, which are its values, or the scales of its ``packet``."""

    form: Form
    exact_bytes: Tensor
    packet: Packet | None = None


class Outgoing:
    """A tensor to send in ``codec``. Raises ValueError for an unusual tensor.

    Its form depends on its values. The constructor only starts the `checks`, so that the host can read those
    of a whole message at once.
    """

    def __init__(self, tensor: Tensor, kind: str, codec: Codec | None, seed: int) -> None:
        dtype = str(tensor.dtype).removeprefix("torch.")
        if dtype not in DTYPES or tensor.layout != torch.strided or tensor.dim() > MOST_DIMENSIONS:
            raise ValueError(f"a {tensor.layout} tensor of {tensor.dtype} and {tensor.dim()} dimensions")
        order = list(tensor.dim_order())
        self.header = Header(
            dtype=dtype, shape=list(tensor.shape), order=order, on_cpu=tensor.is_cpu, form="raw"
        )
        self.checks: dict[Form, Tensor] = {}
        """Whether the values allow each compressed form, in order of preference."""
        self._tensor = tensor.detach().to(coding_device(tensor.device))
        self._codec = codec or Uncompressed()
        self._seed = seed
        is_compressible = tensor.numel() >= _LEAST_NUMEL and not tensor.is_complex()
        if is_compressible and not isinstance(self._codec, Uncompressed):
            self._start_checks(kind)

    def _start_checks(self, kind: str) -> None:
        tensor = self._tensor
        if kind == "input":  # labels and masks
            self.checks["int8"] = (tensor.to(torch.int8) == tensor).all()
        if not tensor.is_floating_point():
            return
        columns = tensor.float().reshape(_fold_shape(tensor.shape))
        form: Form = "scaled" if kind == "feedback" else "ranged"
        self._normalized, self._scales = _normalize_columns(columns, form)
        self.checks[form] = self._normalized.sum().isfinite()
        if kind == "input":  # labels beside noise must not be rounded
            self.checks[form] &= ~_has_integer_column(columns)

    def encode(self, results: Downloads) -> _Body:
        """Returns the tensor in the first form that the ``results`` of its checks allow, on its device."""
        for form, check in self.checks.items():
            if not results.get_tensor(check):
                continue
            if form == "int8":
                return _Body(form, _view_bytes(self._tensor.to(torch.int8)))
            packet = encode(self._normalized.flatten(), self._codec, seed=self._seed)
            if self._scales.nbytes + packet.nbytes < self._tensor.nbytes:
                return _Body(form, _view_bytes(self._scales), packet)
        return _Body("raw", _view_bytes(self._tensor.permute(self.header["order"])))


def to_bytes(tensors: Sequence[Outgoing]) -> list[tuple[Header, bytes]]:
    """Returns the header and the bytes of each tensor. It waits twice for a GPU, however many there are."""
    results = Downloads(tensors=[check for tensor in tensors for check in tensor.checks.values()])
    bodies = [tensor.encode(results) for tensor in tensors]
    packets = [body.packet for body in bodies if body.packet is not None]
    downloads = Downloads(packets, [body.exact_bytes for body in bodies])
    encoded: list[tuple[Header, bytes]] = []
    for tensor, body in zip(tensors, bodies, strict=True):
        data = downloads.get_tensor(body.exact_bytes).numpy().tobytes()
        if body.packet is not None:
            data += downloads.get_packet(body.packet).to_bytes()
        encoded.append(({**tensor.header, "form": body.form}, data))
    return encoded


def from_bytes(
    header: Header, data: memoryview, admit: Callable[[int], None], device: torch.device
) -> Tensor:
    """Returns a tensor of `to_bytes` on ``device``, without waiting for a GPU.

    ``header`` and ``data`` are untrusted; ``admit`` gets the number of elements before they are allocated.
    """
    dtype = DTYPES[header["dtype"]]
    shape = header["shape"]
    form = header["form"]
    if len(shape) > MOST_DIMENSIONS or not all(type(size) is int and size >= 0 for size in shape):
        raise ValueError(f"a tensor has more than {MOST_DIMENSIONS} dimensions, or an invalid shape")
    admit(math.prod(max(1, size) for size in shape))
    tensor = torch.empty_permuted(shape, header["order"], dtype=dtype, device=coding_device(device))
    if form == "raw":
        memory = tensor.permute(header["order"])
        values = _read(data, dtype).view(memory.shape)
        memory.copy_(upload_tensor(values, tensor.device))
    elif form == "int8":
        values = _read(data, torch.int8).view(shape)
        tensor.copy_(upload_tensor(values, tensor.device))
    else:
        tensor.copy_(_decode_columns(data, form, tensor.shape, tensor.device))
    return tensor.to(device)


def _has_integer_column(columns: Tensor) -> Tensor:
    is_integer = columns == columns.round()
    return is_integer.all(2).all(0).any()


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


def _decode_columns(data: memoryview, form: Form, shape: torch.Size, device: torch.device) -> Tensor:
    """Returns the float32 tensor whose scales and packet are in ``data``."""
    before, column_count, after = _fold_shape(shape)
    scales_nbytes = torch.float32.itemsize * column_count * _SCALES_PER_COLUMN[form]
    scales = _read(data[:scales_nbytes], torch.float32).view(-1, 1, column_count, 1)
    packet = Packet.from_bytes(data[scales_nbytes:], (None, (shape.numel(),), "float32"))
    scales = upload_tensor(scales, device)
    packet = move_packet(packet, device)
    buffer = torch.empty(shape.numel(), dtype=torch.float32, device=device)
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


def _view_bytes(tensor: Tensor) -> Tensor:
    if not tensor.numel():
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    flat = tensor.resolve_conj().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8)


def _read(data: memoryview, dtype: torch.dtype) -> Tensor:
    if not len(data):
        return torch.empty(0, dtype=dtype, device="cpu")
    if dtype is torch.bool:  # a peer may send bytes other than 0 and 1
        dtype = torch.uint8
    return torch.frombuffer(bytearray(data), dtype=dtype)
