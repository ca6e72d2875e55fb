"""Encodes or decodes the tensors of many messages in one call of the core.

The core takes floating-point tensors on the CPU. The others, and those that it refuses, go through the
operations of torch in `tensors`, which give the same bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dance.codecs import Codec, Lossless, _native
from dance.gan.attached.links import tensors
from dance.gan.attached.links.tensors import FORMS, Header

_CORE_DTYPES = (torch.float32, torch.float16, torch.bfloat16)


class Leaf(NamedTuple):
    """A tensor to send; without a codec it travels exactly."""

    tensor: Tensor
    kind: str
    codec: Codec | None
    seed: int


class Arrival(NamedTuple):
    """The untrusted bytes of a tensor, and the result of `tensors.allocate` for its header."""

    header: Header
    data: memoryview
    tensor: Tensor


def encode_all(leaves: Sequence[Leaf]) -> list[tuple[Header, bytes]]:
    """Returns the header and the bytes of each tensor. Raises ValueError for an unusual tensor."""
    encodings = {}
    core_leaves = {}
    torch_leaves = {}
    for index, leaf in enumerate(leaves):
        is_on_host = type(leaf.tensor) is Tensor and leaf.tensor.is_cpu
        if is_on_host and not tensors.is_compressible(leaf.tensor, leaf.codec):
            encodings[index] = tensors.to_raw_bytes(leaf.tensor)
        elif is_on_host and leaf.tensor.dtype in _CORE_DTYPES and type(leaf.codec) is not Lossless:
            core_leaves[index] = leaf
        else:
            torch_leaves[index] = tensors.Outgoing(*leaf)
    if core_leaves:
        encodings.update(zip(core_leaves, _encode_in_core(list(core_leaves.values())), strict=True))
    if torch_leaves:
        encodings.update(zip(torch_leaves, tensors.to_bytes(list(torch_leaves.values())), strict=True))
    return [encodings[index] for index in range(len(leaves))]


def _encode_in_core(leaves: Sequence[Leaf]) -> list[tuple[Header, bytes]]:
    headers = [tensors.make_header(leaf.tensor) for leaf in leaves]
    arrays = [_to_plain_floats(leaf.tensor) for leaf in leaves]
    jobs = []
    for (_, kind, codec, seed), array in zip(leaves, arrays, strict=True):
        assert codec is not None
        spec, _, _ = codec.layout(array.numel())
        form_number = FORMS.index(tensors.choose_scaling(kind))
        shape = tensors.fold_shape(array.shape)
        jobs.append((array.data_ptr(), shape, form_number, kind == "input", spec, seed))
    _sync_threads(arrays)
    encodings = []
    for leaf, header, (form_number, data) in zip(leaves, headers, _native.encode_tensors(jobs), strict=True):
        header["form"] = FORMS[form_number]
        saves_bytes = header["form"] != "raw" and len(data) < leaf.tensor.nbytes
        encodings.append((header, data) if saves_bytes else tensors.to_raw_bytes(leaf.tensor))
    return encodings


def decode_in_core(arrivals: Sequence[Arrival]) -> list[bool]:
    """Fills the tensors that the core can decode. Returns which; the others need `tensors.fill`."""
    arrays = {}
    jobs = []
    for index, (header, data, tensor) in enumerate(arrivals):
        if not tensor.is_cpu:
            continue
        if _is_plain_floats(tensor):
            array = tensor
        elif header["form"] != "raw":
            array = torch.empty(tensor.shape, dtype=torch.float32, device="cpu")
        else:
            continue
        arrays[index] = array
        shape = tensors.fold_shape(array.shape)
        jobs.append((array.data_ptr(), shape, FORMS.index(header["form"]), bytes(data)))
    successes = [False] * len(arrivals)
    if not jobs:
        return successes
    _sync_threads(arrays.values())
    for (index, array), is_decoded in zip(arrays.items(), _native.decode_tensors(jobs), strict=True):
        successes[index] = is_decoded
        if is_decoded and array is not arrivals[index].tensor:
            arrivals[index].tensor.copy_(array)
    return successes


def _sync_threads(arrays: Iterable[Tensor]) -> None:
    numel = max(array.numel() for array in arrays)
    if numel >= _native.PARALLEL_SPARSE_NUMEL:  # with fewer elements no codec uses several threads
        _native.sync_threads_with_torch(numel)


def _is_plain_floats(tensor: Tensor) -> bool:
    return tensor.dtype is torch.float32 and tensor.is_contiguous() and not tensor.is_neg()


def _to_plain_floats(tensor: Tensor) -> Tensor:
    """Returns the values as contiguous float32 in memory, which a zero gradient of autograd may lack."""
    if _is_plain_floats(tensor) and tensor.data_ptr():
        return tensor
    return torch.empty(tensor.shape, dtype=torch.float32, device="cpu").copy_(tensor.detach())
