"""The bytes of a message of the model parallel layout.

A message has the length of its description, the description as compressed JSON, and the bytes of its tensors.
The description is a list of:

1. the structure of each part, without its tensors;
2. the header of each tensor, with its number of bytes;
3. the report: a new estimate of the opposite direction's speed, which only its receiver can measure, or None;
4. the string "gossip", only if the message is gossip.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from dance.gan.attached import tensors, trees
from dance.gan.attached.tensor_batches import Arrival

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


@dataclass(slots=True)
class ParsedMessage:
    """An untrusted message whose tensors are allocated, but not yet filled."""

    structures: list[object]
    arrivals: list[Arrival]
    devices: list[torch.device]  # on which the receiver wants the tensors
    report: list[float] | None
    is_gossip: bool

    def build_values(self, are_filled: Sequence[bool]) -> list[object]:
        """Fills the remaining tensors, and returns the value of each part."""
        leaves = []
        for arrival, device, is_filled in zip(self.arrivals, self.devices, are_filled, strict=True):
            if not is_filled:
                tensors.fill(arrival.tensor, arrival.header, arrival.data)
            leaves.append(arrival.tensor if device == _CPU else arrival.tensor.to(device))
        remaining_leaves = iter(leaves)
        return [trees.join(structure, remaining_leaves) for structure in self.structures]


def describe(
    structures: list[object],
    encodings: Sequence[tuple[tensors.Header, bytes]],
    report: list[float] | None,
    is_gossip: bool,
) -> bytes:
    """Returns the description of a message. Raises ValueError if it is too long."""
    entries = [{**header, "nbytes": len(data)} for header, data in encodings]
    description: list[object] = [structures, entries, report]
    if is_gossip:
        description.append("gossip")
    text = _JSON.encode(description)
    if len(text) > MAX_DESCRIPTION_NBYTES:
        raise ValueError("attach: a message has over 1 MiB of values that are no tensors; use tensors")
    return text.encode()


class Wire:
    """The messages to and from one peer. Descriptions repeat, so each direction is one compressed stream."""

    def __init__(self) -> None:
        self._compressor = zlib.compressobj(_LEVEL)
        self._decompressor = zlib.decompressobj()

    def pack(self, description: bytes, payloads: Sequence[bytes]) -> bytearray:
        """Returns a message, which must be sent, since later ones refer to it."""
        head = self._compressor.compress(description) + self._compressor.flush(zlib.Z_SYNC_FLUSH)
        return bytearray().join([len(head).to_bytes(_LENGTH_NBYTES, "little"), head, *payloads])

    def parse(self, message: memoryview, device: torch.device) -> ParsedMessage:
        """Reads the peer's next message. Raises one of `DECODING_ERRORS` before it would exceed a limit."""
        start = _LENGTH_NBYTES + int.from_bytes(message[:_LENGTH_NBYTES], "little")
        description = self._decompressor.decompress(message[_LENGTH_NBYTES:start], MAX_DESCRIPTION_NBYTES + 1)
        if len(description) > MAX_DESCRIPTION_NBYTES:
            raise ValueError("its description is longer than 1 MiB")
        structures, entries, report, *marks = json.loads(description.decode())
        if sum(map(tensors.count_elements, entries)) > MAX_NUMEL:
            raise ValueError("its tensors have more than 2^28 elements")
        arrivals = []
        devices = []
        for entry in entries:
            end = start + entry["nbytes"]
            target = _CPU if entry["on_cpu"] else device
            arrivals.append(Arrival(entry, message[start:end], tensors.allocate(entry, target)))
            devices.append(target)
            start = end
        return ParsedMessage(structures, arrivals, devices, report, "gossip" in marks)
