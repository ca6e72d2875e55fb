"""Connects the device on which buffers are encoded with the messages in host memory.

The messages are the same either way, so ranks with and without a GPU mix.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from dance.codecs.packet import Packet, copy_packet, wrap_payload
from dance.distributed.devices.device_packets import PacketDownload, upload_packet
from dance.distributed.devices.streams import use_stream
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.transports.gloo.messages import Message
from dance.distributed.transports.gloo.receiver import Incoming


class Stager:
    """For buffers on the CPU, whose kernels write and read the messages in place."""

    def make_packets(self, message: Message) -> Sequence[Packet]:
        """Returns the packets to encode the content of ``message`` into."""
        return message.packets

    def download(self, packets: Sequence[Packet], message: Message) -> Sequence[Packet]:
        """Puts the encoded ``packets`` into ``message``; returns them on the host."""
        return packets

    def upload(self, packet: Packet) -> Packet:
        """Returns a received packet on the device of the buffers."""
        return packet

    def bind_to_stream(self, accept: Callable[[Incoming], None]) -> Callable[[Incoming], None]:
        """Returns ``accept`` in a form that the receiving threads may call."""
        return accept


class _GpuStager(Stager):
    """For buffers on a GPU. All threads of the call use the stream that is current when it is made."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.current_stream(device)

    def make_packets(self, message: Message) -> Sequence[Packet]:
        packets = []
        for spec, num_bytes in zip(message.layout.specs, message.layout.payload_sizes, strict=True):
            payload = torch.empty(num_bytes, dtype=torch.uint8, device=self._device)
            packets.append(wrap_payload(spec.codec, spec.numel, spec.dtype, payload))
        return packets

    def download(self, packets: Sequence[Packet], message: Message) -> Sequence[Packet]:
        host_packets = PacketDownload(packets).wait()
        for host_packet, target in zip(host_packets, message.packets, strict=True):
            copy_packet(host_packet, target)
        return host_packets

    def upload(self, packet: Packet) -> Packet:
        return upload_packet(packet, self._device)

    def bind_to_stream(self, accept: Callable[[Incoming], None]) -> Callable[[Incoming], None]:
        def accept_in_stream(message: Incoming) -> None:
            with use_stream(self._stream):
                accept(message)

        return accept_in_stream


_ON_CPU = Stager()


def make_stager(buffers: Sequence[EncodeBuffer]) -> Stager:
    """Returns the stager for the device of ``buffers``."""
    values = buffers[0].values
    return _GpuStager(values.device) if values.is_cuda else _ON_CPU
