"""The bytes of a message.

A message has the length of its description, the compressed description, and the bytes of its tensors. The
description has an entry of JSON for each part: its structure without its tensors, and the header
of each tensor, with its number of bytes.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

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


class Outline(NamedTuple):
    """A part to send, without its tensors."""

    structure: object
    num_tensors: int


class Contents(NamedTuple):
    """A received message: the value of each part, and the tensors in them as they were sent and decoded."""

    values: list[object]
    encodings: list[Encoding]
    tensors: list[torch.Tensor]


def describe(outlines: Iterable[Outline], encodings: Sequence[Encoding]) -> bytes:
    """Returns the description of a message. Raises ValueError if it is too long."""
    headers = ({**header, "nbytes": len(data)} for header, data in encodings)
    text = _JSON.encode([[structure, list(islice(headers, count))] for structure, count in outlines])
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
        parts = json.loads(description.decode())
        encodings = []
        for header in (header for _, headers in parts for header in headers):
            encodings.append(Encoding(header, message[start : start + header["nbytes"]]))
            start += header["nbytes"]
        if sum(count_elements(header) for header, _ in encodings) > MAX_NUMEL:
            raise ValueError("its tensors have more than 2^28 elements")
        tensors = [decode_to(item, _CPU if item.header["on_cpu"] else device) for item in encodings]
        remaining = iter(tensors)
        values = [trees.join(structure, islice(remaining, len(headers))) for structure, headers in parts]
        return Contents(values, encodings, tensors)
