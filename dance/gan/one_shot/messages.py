"""The messages that files and networks share.

Each is a few packets of different kinds, such as "centre" and "count". Its `Form` says which codec and shape
the receiver expects of each packet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

import dance
from dance.codecs import Codec
from dance.codecs.packet import Packet
from dance.gan.builtin.models.gaussians import CODECS, Layout
from dance.gan.builtin.steps.packets import decode_packet


class Slot(NamedTuple):
    """The codec of a packet, or None if its sender chooses that, and its shape."""

    codec: Codec | None
    shape: Sequence[int]


# Both by kind, in the order of a file.
Packets = Mapping[str, Packet]
Form = Mapping[str, Slot]


def decode(message: Packets) -> dict[str, Tensor]:
    return {kind: decode_packet(packet) for kind, packet in message.items()}


def encode_fit(fit: Mapping[str, Tensor]) -> dict[str, Packet]:
    """Returns the message with a mixture of Gaussians."""
    return {kind: dance.encode(tensor, CODECS[kind]) for kind, tensor in fit.items()}


def fit_form(layout: Layout) -> dict[str, Slot]:
    """Returns the form of `encode_fit`."""
    return {kind: Slot(CODECS[kind], shape) for kind, shape in layout.shapes.items()}
