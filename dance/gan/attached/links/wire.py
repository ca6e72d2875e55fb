"""The bytes of a message.

A message has the length of its description, the compressed description, and the bytes of its tensors. The
description is JSON: the structure of the message without its tensors, and the header and size of each tensor.

A *record* is a dataclass of dance or a `Tagged` one. It travels as a dictionary, which the receiver checks
against the annotations of the type that it expects.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from dataclasses import is_dataclass
from typing import Any, NamedTuple

import msgspec
import torch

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


class Contents(NamedTuple):
    """A received message: its value, and the tensors in that as they were sent and decoded."""

    value: Any
    encodings: list[Encoding]
    tensors: list[torch.Tensor]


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

    def unpack(self, message: memoryview, device: torch.device) -> Contents:
        """Reads the peer's next message. Raises one of `DECODING_ERRORS` before it would exceed a limit."""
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
        return Contents(trees.join(structure, tensors), encodings, tensors)
