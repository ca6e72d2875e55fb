"""Turns the weights of a network into messages, and back."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

import dance


def read_vector(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def write_vector(tensors: Sequence[Tensor], vector: Tensor) -> None:
    parts = vector.split_with_sizes([tensor.numel() for tensor in tensors])
    for tensor, part in zip(tensors, parts, strict=True):
        tensor.detach().copy_(part.view(tensor.shape))


def to_tensor(packet: dance.Packet) -> Tensor:
    return torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8)


def to_values(message: Tensor) -> Tensor:
    return torch.as_tensor(dance.decode(dance.Packet.from_bytes(message.numpy().tobytes())))
