"""Tensors as bytes: exact, or as a packet after their columns or channels were brought to a common scale.

One call of the core encodes the floating-point CPU tensors of many messages. The others, and those that it
refuses, go through `torch_columns`, which gives the same bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from dance.codecs import Codec, Lossless, _native
from dance.codecs.packet import Packet
from dance.gan.attached.coding import torch_columns
from dance.gan.attached.coding.headers import CORE_DTYPES, Arrival, Encoding, make_header
from dance.gan.attached.coding.torch_columns import FORMS


class Leaf(NamedTuple):
    """A tensor to send; without a codec it travels exactly."""

    tensor: Tensor
    kind: str
    codec: Codec | None
    seed: int


@dataclass(frozen=True)
class ColumnCodec:
    """The functions of this module for a single tensor."""

    kind: str
    codec: Codec
    seed: int

    def encode(self, tensor: Tensor) -> Encoding:
        [encoding] = encode_all([Leaf(tensor, self.kind, self.codec, self.seed)])
        return encoding

    def count_bits(self, tensor: Tensor) -> float:
        """Returns the bits per value of a packet."""
        return 8 * self.codec.packet_nbytes(tensor.numel()) / tensor.numel()

    @staticmethod
    def decode(arrival: Arrival) -> None:
        if not decode_in_core(arrival):
            torch_columns.fill(arrival.tensor, arrival.header, arrival.data)

    @staticmethod
    def recover(encoding: Encoding) -> ColumnCodec | None:
        """Returns the codec that rounds other tensors as it has this one; None if that is exact."""
        header, data = encoding
        if header["form"] != "ranged":  # samples have no other rounded form
            return None
        packet = Packet.from_bytes(
            data[torch_columns.count_scales_nbytes("ranged", torch.Size(header["shape"])) :]
        )
        return ColumnCodec("sample", packet.codec, packet.seed)


def encode_all(leaves: Sequence[Leaf]) -> list[Encoding]:
    """Returns the header and the bytes of each tensor. Raises ValueError for an unusual tensor."""
    encodings = {}
    core_leaves = {}
    torch_leaves = {}
    for index, leaf in enumerate(leaves):
        is_on_host = type(leaf.tensor) is Tensor and leaf.tensor.is_cpu
        if is_on_host and not torch_columns.is_compressible(leaf.tensor, leaf.codec):
            encodings[index] = torch_columns.to_raw_bytes(leaf.tensor)
        elif is_on_host and leaf.tensor.dtype in CORE_DTYPES and _suits_core(leaf.codec):
            core_leaves[index] = leaf
        else:
            torch_leaves[index] = torch_columns.Outgoing(*leaf)
    if core_leaves:
        encodings.update(zip(core_leaves, _encode_in_core(list(core_leaves.values())), strict=True))
    if torch_leaves:
        encodings.update(zip(torch_leaves, torch_columns.to_bytes(list(torch_leaves.values())), strict=True))
    return [encodings[index] for index in range(len(leaves))]


def _suits_core(codec: Codec | None) -> bool:
    return codec is not None and type(codec) is not Lossless and not codec.is_python


def _encode_in_core(leaves: Sequence[Leaf]) -> list[Encoding]:
    headers = [make_header(leaf.tensor) for leaf in leaves]
    arrays = [_find_floats(leaf.tensor, may_interleave=leaf.kind != "input") for leaf in leaves]
    jobs = []
    for (tensor, kind, codec, seed), array in zip(leaves, arrays, strict=True):
        if array is not tensor:
            array.copy_(tensor.detach())
        assert codec is not None
        spec, _, _ = codec.layout(array.numel())
        form_number = FORMS.index(torch_columns.choose_scaling(kind))
        jobs.append((array.data_ptr(), _describe_columns(array), form_number, kind == "input", spec, seed))
    _sync_threads(arrays)
    encodings = []
    for leaf, header, (form_number, data) in zip(leaves, headers, _native.encode_tensors(jobs), strict=True):
        header["form"] = FORMS[form_number]
        saves_bytes = header["form"] != "raw" and len(data) < leaf.tensor.nbytes
        encodings.append(Encoding(header, data) if saves_bytes else torch_columns.to_raw_bytes(leaf.tensor))
    return encodings


def decode_in_core(arrival: Arrival) -> bool:
    """Returns whether the core has filled the tensor."""
    header, data, tensor = arrival
    if not tensor.is_cpu or (
        header["form"] == "raw" and not (_has_floats(tensor) and tensor.is_contiguous())
    ):
        return False
    array = _find_floats(tensor, may_interleave=header["form"] != "int8")
    _sync_threads([array])
    job = (array.data_ptr(), _describe_columns(array), FORMS.index(header["form"]), data)
    [is_decoded] = _native.decode_tensors([job])
    if is_decoded and array is not tensor:
        tensor.copy_(array)
    return is_decoded


def _sync_threads(arrays: Iterable[Tensor]) -> None:
    numel = max(array.numel() for array in arrays)
    if numel >= _native.PARALLEL_SPARSE_NUMEL:  # with fewer elements no codec uses several threads
        _native.sync_threads_with_torch(numel)


def _has_floats(tensor: Tensor) -> bool:
    """A zero gradient of autograd may lack memory."""
    return tensor.dtype is torch.float32 and not tensor.is_neg() and tensor.data_ptr() != 0


def _is_interleaved(tensor: Tensor) -> bool:
    """Returns whether the columns are the second dimension, but the last in memory."""
    _, _, after = torch_columns.fold_shape(tensor.shape)
    return after > 1 and tensor.movedim(1, -1).is_contiguous()


def _describe_columns(array: Tensor) -> tuple[int, int, int, bool]:
    return *torch_columns.fold_shape(array.shape), not array.is_contiguous()


def _find_floats(tensor: Tensor, *, may_interleave: bool) -> Tensor:
    """Returns ``tensor`` if the core can use its memory, and else an empty one that it can use."""
    if tensor.is_contiguous() or (may_interleave and _is_interleaved(tensor)):
        return tensor if _has_floats(tensor) else torch.empty_like(tensor, dtype=torch.float32)
    return torch.empty(tensor.shape, dtype=torch.float32, device="cpu")
