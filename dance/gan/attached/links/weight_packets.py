"""Packets of weights, as they travel inside of messages."""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.codecs.packet import Packet
from dance.distributed.pcie import Downloads
from dance.errors import FrameError, PeerError

_SPARE_NUMEL = 1024  # for the header, and the padding of the last block
_CHUNK_WORDS = 16
_CHUNK_NBYTES = 8 * _CHUNK_WORDS
_LENGTH_NBYTES = 8
_MAX_WEIGHT_NBYTES = 16  # in any codec, with an index and a scale


def pack_packet(packet: Packet) -> Tensor:
    """Returns the bytes of a packet on any device as a CPU tensor."""
    return pack_bytes(Downloads([packet]).get_packet(packet).to_bytes())


def pack_bytes(data: bytes) -> Tensor:
    """Returns the length of ``data``, a bit for each chunk, and the chunks that differ from the one before.

    Frozen weights have no change, which every dense codec turns into a run of equal bytes.
    """
    num_chunks = len(data) // _CHUNK_NBYTES
    chunks = np.frombuffer(data, np.uint64, num_chunks * _CHUNK_WORDS).reshape(-1, _CHUNK_WORDS)
    is_new = np.ones(num_chunks, bool)
    is_new[1:] = (chunks[1:] != chunks[:-1]).any(axis=1)
    length = len(data).to_bytes(_LENGTH_NBYTES, "little")
    parts = [length, np.packbits(is_new).tobytes(), chunks[is_new].tobytes(), data[chunks.nbytes :]]
    return torch.frombuffer(bytearray().join(parts), dtype=torch.uint8)


def unpack_bytes(packed: Tensor, max_nbytes: int) -> NDArray[np.uint8]:
    """Inverts `pack_bytes`. Raises ValueError if ``packed`` is invalid, or the result would be too long."""
    if packed.dtype != torch.uint8 or packed.dim() != 1:
        raise ValueError(f"expected a vector of bytes, got {packed.dtype} of shape {tuple(packed.shape)}")
    data = packed.cpu().numpy()
    nbytes = int.from_bytes(data[:_LENGTH_NBYTES].tobytes(), "little")
    if nbytes > max_nbytes:
        raise ValueError(f"expected at most {max_nbytes} bytes, got {nbytes}")
    num_chunks, tail_nbytes = divmod(nbytes, _CHUNK_NBYTES)
    start = _LENGTH_NBYTES + math.ceil(num_chunks / 8)
    is_new = np.unpackbits(data[_LENGTH_NBYTES:start])[:num_chunks]
    end = start + _CHUNK_NBYTES * int(is_new.sum())
    if len(data) != end + tail_nbytes or not is_new[:1].all():
        raise ValueError(f"{len(data)} bytes do not unpack to {nbytes}")
    chunks = data[start:end].reshape(-1, _CHUNK_NBYTES)[is_new.cumsum(dtype=np.int64) - 1]
    return np.concatenate([chunks.ravel(), data[end:]])


def unpack_packet(data: Tensor, numel: int, sender: int) -> Packet:
    """Inverts `pack_packet`. Raises PeerError unless ``data`` holds ``numel`` finite weights."""
    try:
        expected_format = (None, (numel,), "float32")  # any codec, but this shape and dtype
        max_nbytes = _MAX_WEIGHT_NBYTES * (numel + _SPARE_NUMEL)
        packet = Packet.from_bytes(unpack_bytes(data, max_nbytes), expected_format)
        packet.check_finite()
    except (FrameError, ValueError, AttributeError, TypeError) as error:
        raise PeerError(f"node {sender} sent an invalid packet of its weights: {error}") from error
    return packet
