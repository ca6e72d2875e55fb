"""The bytes of a message of the model parallel layout.

A message has the length of its description, the compressed description, and the bytes of its tensors. The
description has a line of JSON for each part of the message: its structure without its tensors, and the header
of each tensor, with its number of bytes.

The sites of one step send mostly equal lines, so a receiver parses each distinct line once.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

import torch

from dance.gan.attached.coding.headers import Arrival, Encoding, Header, allocate, count_elements
from dance.gan.attached.coding.tensor_codec import find_codec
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


class _SizedHeader(Header):
    nbytes: int


class Outline(NamedTuple):
    """A part to send, without its tensors."""

    structure: object
    num_tensors: int


class ParsedPart:
    """An untrusted line of a description. Raises one of `DECODING_ERRORS` if it is invalid."""

    def __init__(self, line: bytes) -> None:
        self._structure, headers = json.loads(line.decode())
        self.headers: list[_SizedHeader] = headers
        self.numel = sum(map(count_elements, headers))
        self._plain_value = None if headers else trees.join(self._structure, [])

    def build_value(self, leaves: Iterable[torch.Tensor]) -> object:
        """Takes this part's tensors from ``leaves``. Without tensors, every call returns the same object."""
        if not self.headers:
            return self._plain_value
        return trees.join(self._structure, islice(leaves, len(self.headers)))


class ParsedParts(dict[bytes, ParsedPart]):
    """The parts of the messages that are read together, by their line."""

    def __missing__(self, line: bytes) -> ParsedPart:
        self[line] = ParsedPart(line)
        return self[line]


@dataclass(slots=True)
class ParsedMessage:
    """An untrusted message whose tensors are allocated, but not yet filled."""

    parts: list[ParsedPart]
    arrivals: list[Arrival]
    devices: list[torch.device]  # on which the receiver wants the tensors

    def finish_tensors(self, are_filled: Sequence[bool]) -> list[torch.Tensor]:
        """Fills the remaining tensors, and returns all on their devices."""
        leaves = []
        for arrival, device, is_filled in zip(self.arrivals, self.devices, are_filled, strict=True):
            if not is_filled:
                find_codec(arrival.header["form"]).decode(arrival)
            leaves.append(arrival.tensor if device == _CPU else arrival.tensor.to(device))
        return leaves

    def build_values(self, leaves: Sequence[torch.Tensor]) -> list[object]:
        """Returns the value of each part."""
        remaining_leaves = iter(leaves)
        return [part.build_value(remaining_leaves) for part in self.parts]


def describe(outlines: Iterable[Outline], encodings: Sequence[Encoding]) -> bytes:
    """Returns the description of a message. Raises ValueError if it is too long."""
    headers = ({**header, "nbytes": len(data)} for header, data in encodings)
    lines = []
    for structure, num_tensors in outlines:
        lines.append(_JSON.encode([structure, list(islice(headers, num_tensors))]))
    text = "\n".join(lines)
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

    def parse(self, message: memoryview, device: torch.device, known_parts: ParsedParts) -> ParsedMessage:
        """Reads the peer's next message. Raises one of `DECODING_ERRORS` before it would exceed a limit."""
        start = _LENGTH_NBYTES + int.from_bytes(message[:_LENGTH_NBYTES], "little")
        description = self._decompressor.decompress(message[_LENGTH_NBYTES:start], MAX_DESCRIPTION_NBYTES + 1)
        if len(description) > MAX_DESCRIPTION_NBYTES:
            raise ValueError("its description is longer than 1 MiB")
        parts = [known_parts[line] for line in description.split(b"\n")]
        if sum(part.numel for part in parts) > MAX_NUMEL:
            raise ValueError("its tensors have more than 2^28 elements")
        arrivals = []
        devices = []
        for part in parts:
            for header in part.headers:
                end = start + header["nbytes"]
                target = _CPU if header["on_cpu"] else device
                arrivals.append(Arrival(header, message[start:end], allocate(header, target)))
                devices.append(target)
                start = end
        return ParsedMessage(parts, arrivals, devices)
