"""Packets of a discriminator's weights, as they travel inside of messages."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from dance.codecs.coding import decode
from dance.codecs.packet import Packet
from dance.distributed.pcie import Downloads, move_packet
from dance.errors import FrameError, PeerError

_BLOCK_NUMEL = 1024  # over which `eden` spreads its error


def pack_packet(packet: Packet) -> Tensor:
    """Returns the bytes of a packet on any device as a CPU tensor."""
    host_packet = Downloads([packet]).get_packet(packet)
    return torch.frombuffer(bytearray(host_packet.to_bytes()), dtype=torch.uint8)


def unpack_packet(data: object, numel: int, sender: int) -> Packet:
    """Inverts `pack_packet`. Raises PeerError unless ``data`` holds ``numel`` finite weights."""
    try:
        if not isinstance(data, Tensor):
            raise TypeError(f"expected a tensor of bytes, got {type(data).__name__}")
        expected_format = (None, (numel,), "float32")  # any codec, but this shape and dtype
        packet = Packet.from_bytes(data.cpu().numpy(), expected_format)
        packet.check_finite()
    except (FrameError, ValueError, AttributeError, TypeError) as error:
        raise PeerError(f"node {sender} sent an invalid packet of its discriminator: {error}") from error
    return packet


class PaddedLayout:
    """Gives each tensor whole blocks of a vector, so that a codec's error never reaches a frozen layer."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._sizes = [tensor.numel() for tensor in tensors]
        self._padded_sizes = [_BLOCK_NUMEL * math.ceil(size / _BLOCK_NUMEL) for size in self._sizes]
        self.numel = sum(self._padded_sizes)

    def pad(self, vector: Tensor) -> Tensor:
        padded = vector.new_zeros(self.numel)
        for view, part in zip(self._view_tensors(padded), torch.split(vector, self._sizes), strict=True):
            view.copy_(part)
        return padded

    def decode(self, packet: Packet, device: torch.device) -> Tensor:
        """Returns the values of a packet of a padded vector, without the padding."""
        padded = torch.empty(self.numel, dtype=torch.float32, device=device)
        decode(move_packet(packet, device), out=padded)
        return torch.cat(self._view_tensors(padded))

    def _view_tensors(self, padded: Tensor) -> list[Tensor]:
        parts = torch.split(padded, self._padded_sizes)
        return [part[:size] for part, size in zip(parts, self._sizes, strict=True)]
