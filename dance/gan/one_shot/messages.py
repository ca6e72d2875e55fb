"""The messages that files and networks share.

Each is a few packets of different kinds, such as "centre" and "count". Its `Form` says which codec and shape
the receiver expects of each packet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

import dance
from dance.codecs import Codec, Lossless
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.pcie import move_packet
from dance.gan.builtin.models.gaussians import CODECS, Layout

NONE = dance.codec("none")
FP16 = dance.codec("fp16")


class Slot(NamedTuple):
    """The codec and the shape of a packet."""

    codec: Codec
    shape: Sequence[int]


# Both by kind, in the order of a file.
Packets = Mapping[str, Packet]
Form = Mapping[str, Slot]


def encode_packet(tensor: Tensor, codec: Codec, run_seed: int, step: int, source: int, key: str) -> Packet:
    """Encodes a tensor of any device, with a seed derived from run, step, sender and key."""
    tensor = tensor.to(coding_device(tensor.device))
    if isinstance(codec, Lossless):  # it keeps NaN, for which other codecs raise
        dance.encode(tensor, NONE).check_finite()
    packet = dance.encode(tensor, codec, seed=derive_seed(run_seed, step, source, key, "packet"))
    packet.sender = source
    packet.round = step
    return move_packet(packet, torch.device("cpu"))


def decode_packet(packet: Packet) -> Tensor:
    out = torch.empty(packet.shape)
    dance.decode(packet, out=out)
    if isinstance(packet.codec, Lossless) and not out.isfinite().all():
        raise dance.FrameError(f"node {packet.sender} sent values that are not finite")
    return out


def decode(message: Packets) -> dict[str, Tensor]:
    return {kind: decode_packet(packet) for kind, packet in message.items()}


def encode_fit(fit: Mapping[str, Tensor]) -> dict[str, Packet]:
    """Returns the message with a mixture of Gaussians."""
    return {kind: dance.encode(tensor, CODECS[kind]) for kind, tensor in fit.items()}


def fit_form(layout: Layout) -> dict[str, Slot]:
    """Returns the form of `encode_fit`."""
    return {kind: Slot(CODECS[kind], shape) for kind, shape in layout.shapes.items()}
