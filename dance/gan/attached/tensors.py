"""One tensor as bytes: exact, or in a codec after its columns or channels were brought to a common scale.

Codecs round relative to the largest value of a block, which would erase a table's small columns. After
scaling, the error of each column is a fixed share of that column's own range.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet

_NAMES = "float64 float32 float16 bfloat16 int64 int32 int16 int8 uint8 bool complex64 complex128"
DTYPES: dict[str, torch.dtype] = {name: getattr(torch, name) for name in _NAMES.split()}
MOST_DIMENSIONS = 16
_LEAST_NUMEL = 256  # smaller tensors travel exactly


def kind_of(tensor: Tensor, kind: str) -> str:
    return "image" if kind == "sample" and tensor.dim() >= 4 and min(tensor.shape[-2:]) > 1 else kind


def to_bytes(tensor: Tensor, kind: str, codec: Codec | None, seed: int) -> tuple[dict[str, Any], bytes]:
    """Returns a description in JSON values, and the bytes. Raises ValueError for an unusual tensor."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    if dtype not in DTYPES or tensor.layout != torch.strided or tensor.dim() > MOST_DIMENSIONS:
        raise ValueError(f"a {tensor.layout} tensor of {tensor.dtype} and {tensor.dim()} dimensions")
    # The order of the dimensions in memory travels too, because it selects the kernels of convolutions.
    order = [*tensor.dim_order()]
    about = {"dtype": dtype, "shape": [*tensor.shape], "order": order, "on_cpu": tensor.is_cpu}
    x = tensor.detach().cpu()
    if codec and not isinstance(codec, Uncompressed) and x.numel() >= _LEAST_NUMEL and not x.is_complex():
        if kind == "input" and torch.equal(narrow := x.to(torch.int8), x):  # labels and masks
            return {**about, "form": "int8"}, _raw(narrow)
        if x.is_floating_point() and (coded := _coded(x, kind, codec, seed)) and len(coded) < x.nbytes:
            return {**about, "form": "scaled" if kind == "feedback" else "ranged"}, coded
    return {**about, "form": "raw"}, _raw(x.permute(order))


def from_bytes(about: dict[str, Any], data: memoryview, admit: Callable[[int], None]) -> Tensor:
    """Inverts `to_bytes` for untrusted arguments; ``admit`` gets the elements before they are allocated."""
    dtype, shape, order, form = DTYPES[about["dtype"]], about["shape"], about["order"], about["form"]
    if len(shape) > MOST_DIMENSIONS or not all(type(each) is int and each >= 0 for each in shape):
        raise ValueError(f"a tensor has more than {MOST_DIMENSIONS} dimensions, or an invalid shape")
    admit(math.prod(max(1, each) for each in shape))
    out = torch.empty_permuted(shape, order, dtype=dtype, device="cpu")
    if form == "raw":
        out.permute(order).copy_(_read(data, dtype).view(out.permute(order).shape))
    elif form == "int8":
        out.copy_(_read(data, torch.int8).view(shape))
    else:
        view = _columns(out.shape)
        scales_nbytes = 4 * view[1] * {"scaled": 1, "ranged": 2}[form]
        first, *others = _read(data[:scales_nbytes], torch.float32).view(-1, 1, view[1], 1)
        packet = Packet.from_bytes(data[scales_nbytes:], (None, (out.numel(),), "float32"))
        x = decode(packet, out=torch.empty(out.numel(), dtype=torch.float32, device="cpu")).view(view)
        # The ends of a range are exact, so that the output of a sigmoid stays a probability.
        x = torch.lerp(first, others[0], x.clamp_(-1, 1).add_(1).mul_(0.5)) if others else x.mul_(first)
        out.copy_(x.view(shape))
    return out


def _coded(tensor: Tensor, kind: str, codec: Codec, seed: int) -> bytes | None:
    """Returns the scales and the packet, or None if the tensor has to travel exactly."""
    x = tensor.float().reshape(_columns(tensor.shape))
    if kind == "feedback":
        scales = [x.abs().amax((0, 2), keepdim=True)]
        unit = x / scales[0].clamp_min(1e-37)
    elif kind == "input" and (x == x.round()).all(2).all(0).any():  # a column of labels beside noise
        return None
    else:
        scales = [x.amin((0, 2), keepdim=True), x.amax((0, 2), keepdim=True)]
        unit = (x - scales[0]).div_((scales[1] - scales[0]).clamp_min(1e-37)).mul_(2).sub_(1)
    if not math.isfinite(unit.sum()):
        return None
    return _raw(torch.stack(scales)) + encode(unit.flatten(), codec, seed=seed).to_bytes()


def _columns(shape: torch.Size) -> tuple[int, int, int]:
    """Returns ``shape`` as (before, columns, after); the columns are the second or the last dimension."""
    if len(shape) <= 1:
        return math.prod(shape), 1, 1
    if len(shape) <= 3 and math.prod(shape[1:]) in shape[1:]:  # a table, perhaps with a dimension of size 1
        return shape[0], math.prod(shape[1:]), 1
    if shape[1] <= shape[-1]:
        return shape[0], shape[1], math.prod(shape[2:])
    return math.prod(shape[:-1]), shape[-1], 1


def _raw(tensor: Tensor) -> bytes:
    flat = tensor.resolve_conj().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy().tobytes() if tensor.numel() else b""


def _read(data: memoryview, dtype: torch.dtype) -> Tensor:
    if not len(data):
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8 if dtype is torch.bool else dtype)
