"""The bytes of a message, and of the packets of weights in it.

A message has the length of its description, the compressed description, and the bytes of its tensors. The
description is JSON: the structure of the message without its tensors, and the header and size of each tensor.

Dataclasses of dance, and `Tagged` ones, are called records here. Each travels as a dictionary, which the
receiver checks against the annotations of the type that it expects.
"""

from __future__ import annotations

import json
import math
import zlib
from collections.abc import Sequence
from dataclasses import is_dataclass
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.codecs.packet import Packet
from dance.errors import FrameError, PeerError
from dance.gan.attached.coding.forms import decode_to
from dance.gan.attached.coding.headers import Encoding, count_elements
from dance.gan.common import trees

MAX_DESCRIPTION_NBYTES = 1 << 20
MAX_NUMEL = 1 << 28
DECODING_ERRORS = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    RuntimeError,
    StopIteration,
    OverflowError,
    zlib.error,
)
_LENGTH_NBYTES = 4
_LEVEL = 5  # higher ones compare a description with too many of its predecessors
_JSON = json.JSONEncoder(separators=(",", ":"), check_circular=False)
_CPU = torch.device("cpu")
_SPARE_NUMEL = 1024  # for the header, and the padding of the last block
_CHUNK_WORDS = 16
_CHUNK_NBYTES = 8 * _CHUNK_WORDS
_SIZE_NBYTES = 8
_MAX_WEIGHT_NBYTES = 16  # in any codec, with an index and a scale


class Tagged(msgspec.Struct, tag=True):
    """A record that names its class, so that the receiver can tell the members of a union apart."""


def to_values(value: Any) -> object:
    """Turns the records in ``value`` into dictionaries. The script's own dataclasses stay."""
    if type(value) is list:
        return list(map(to_values, value)) if value and _is_record(value[0]) else value
    if type(value) is dict:
        return {key: to_values(item) for key, item in value.items()}
    if isinstance(value, Tagged):
        return to_values({"type": type(value).__name__, **msgspec.structs.asdict(value)})
    return to_values(vars(value)) if _is_record(value) else value


def _is_record(value: object) -> bool:
    return type(value).__module__.startswith("dance.") and (isinstance(value, Tagged) or is_dataclass(value))


def describe(structure: object, encodings: Sequence[Encoding]) -> bytes:
    """Returns the description of a message. Raises ValueError if it is too long."""
    text = _JSON.encode([structure, [{**header, "nbytes": len(data)} for header, data in encodings]])
    if len(text) > MAX_DESCRIPTION_NBYTES:
        raise ValueError("attach: a message has over 1 MiB of values that are no tensors; use tensors")
    return text.encode()


class Wire:
    """The messages to and from one peer. Descriptions repeat, so each direction is one compressed stream."""

    def __init__(self) -> None:
        self._compressor = zlib.compressobj(_LEVEL)
        self._decompressor = zlib.decompressobj()

    def pack(self, description: bytes, payloads: Sequence[bytes | memoryview]) -> bytearray:
        """Returns a message, which must be sent, since later ones refer to it."""
        head = self._compressor.compress(description) + self._compressor.flush(zlib.Z_SYNC_FLUSH)
        return bytearray().join([len(head).to_bytes(_LENGTH_NBYTES, "little"), head, *payloads])

    def unpack(self, message: memoryview, device: torch.device) -> tuple[Any, list[Encoding], list[Tensor]]:
        """Returns the peer's next value, and the tensors in it as they were sent and decoded.

        It raises one of `DECODING_ERRORS` before it would exceed a limit.
        """
        start = _LENGTH_NBYTES + int.from_bytes(message[:_LENGTH_NBYTES], "little")
        description = self._decompressor.decompress(message[_LENGTH_NBYTES:start], MAX_DESCRIPTION_NBYTES + 1)
        if len(description) > MAX_DESCRIPTION_NBYTES:
            raise ValueError("its description is longer than 1 MiB")
        structure, headers = json.loads(description.decode())
        encodings = []
        for header in headers:
            encodings.append(Encoding(header, message[start : start + header["nbytes"]]))
            start += header["nbytes"]
        if sum(count_elements(header) for header, _ in encodings) > MAX_NUMEL:
            raise ValueError("its tensors have more than 2^28 elements")
        tensors = [decode_to(item, _CPU if item.header["on_cpu"] else device) for item in encodings]
        return trees.join(structure, tensors), encodings, tensors


def pack_bytes(data: bytes) -> Tensor:
    """Returns the length of ``data``, a bit for each chunk, and the chunks that differ from the one before.

    Frozen weights have no change, which every dense codec turns into a run of equal bytes.
    """
    num_chunks = len(data) // _CHUNK_NBYTES
    chunks = np.frombuffer(data, np.uint64, num_chunks * _CHUNK_WORDS).reshape(-1, _CHUNK_WORDS)
    is_new = np.ones(num_chunks, bool)
    is_new[1:] = (chunks[1:] != chunks[:-1]).any(axis=1)
    length = len(data).to_bytes(_SIZE_NBYTES, "little")
    parts = [length, np.packbits(is_new).tobytes(), chunks[is_new].tobytes(), data[chunks.nbytes :]]
    return torch.frombuffer(bytearray().join(parts), dtype=torch.uint8)


def unpack_bytes(packed: Tensor, max_nbytes: int) -> NDArray[np.uint8]:
    """Inverts `pack_bytes`. Raises ValueError if ``packed`` is invalid, or the result would be too long."""
    if packed.dtype != torch.uint8 or packed.dim() != 1:
        raise ValueError(f"expected a vector of bytes, got {packed.dtype} of shape {tuple(packed.shape)}")
    data = packed.cpu().numpy()
    nbytes = int.from_bytes(data[:_SIZE_NBYTES].tobytes(), "little")
    if nbytes > max_nbytes:
        raise ValueError(f"expected at most {max_nbytes} bytes, got {nbytes}")
    num_chunks, tail_nbytes = divmod(nbytes, _CHUNK_NBYTES)
    start = _SIZE_NBYTES + math.ceil(num_chunks / 8)
    is_new = np.unpackbits(data[_SIZE_NBYTES:start])[:num_chunks]
    end = start + _CHUNK_NBYTES * int(is_new.sum())
    if len(data) != end + tail_nbytes or not is_new[:1].all():
        raise ValueError(f"{len(data)} bytes do not unpack to {nbytes}")
    chunks = data[start:end].reshape(-1, _CHUNK_NBYTES)[is_new.cumsum(dtype=np.int64) - 1]
    return np.concatenate([chunks.ravel(), data[end:]])


def unpack_packet(data: Tensor, numel: int, sender: int) -> Packet:
    """Inverts `Links.pack`. Raises PeerError unless ``data`` holds ``numel`` finite weights."""
    try:
        expected_format = (None, (numel,), "float32")  # any codec, but this shape and dtype
        max_nbytes = _MAX_WEIGHT_NBYTES * (numel + _SPARE_NUMEL)
        packet = Packet.from_bytes(unpack_bytes(data, max_nbytes), expected_format)
        packet.check_finite()
    except (FrameError, ValueError, AttributeError, TypeError) as error:
        raise PeerError(f"node {sender} sent an invalid packet of its weights: {error}") from error
    return packet
