"""Moves packets between a GPU and the host, so that the floats of a CUDA tensor never cross PCIe.

All copies go through pinned memory and are enqueued in the current stream, which should be a side stream.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch

from dance.codecs import _native
from dance.codecs.coding import encode
from dance.codecs.fallback import warn_of_unusable_kernels
from dance.codecs.packet import Packet, is_on_gpu, kernel_flags, order_after_encode, with_payload
from dance.distributed.devices.streams import record_event, start_download, upload, wait_for_event
from dance.errors import UnavailableError

_CPU = torch.device("cpu")


def coding_device(device: torch.device) -> torch.device:
    """Returns where this rank encodes tensors of ``device``: on that GPU if the kernels run, else the CPU."""
    if device.type != "cuda":
        return _CPU
    if problem := find_kernel_problem(device):
        warn_of_unusable_kernels(problem)
        return _CPU
    return device


def find_kernel_problem(device: torch.device) -> str:
    """Returns why no kernel runs on the GPU ``device``, or an empty string."""
    # A launch is tried only if this build and this machine can use CUDA at all.
    return _native.cuda_problem() or _try_launch(device)


@cache
def _try_launch(device: torch.device) -> str:
    """Returns the error of a launch, which alone shows that a build has no code for this GPU."""
    try:
        encode(torch.zeros(1, dtype=torch.float32, device=device), "int8", nonfinite="zero")
    except UnavailableError as error:
        return str(error)
    return ""


class PacketDownload:
    """An asynchronous copy of packets of torch tensors to the host. Packets that are there already stay.

    Starting it waits for the GPU only to learn the size of a packet whose codec has no fixed size.
    """

    def __init__(self, packets: Sequence[Packet]) -> None:
        self._packets = packets
        self._payloads: dict[int, torch.Tensor] = {}
        self._flags: dict[int, torch.Tensor] = {}
        devices = set()
        for index, packet in enumerate(packets):
            if not is_on_gpu(packet):
                continue
            payload = packet.payload
            order_after_encode(packet)
            devices.add(payload.device)
            self._payloads[index] = start_download(payload)
            flags = kernel_flags(packet)  # where the encode reports a non-finite input
            if flags is not None:
                self._flags[index] = start_download(flags)
        self._events = [record_event(device) for device in devices]

    def wait(self) -> list[Packet]:
        """Returns the packets on the host. Their `Packet.check_finite` reports what the kernels found."""
        for event in self._events:
            wait_for_event(event)
        host_packets = list(self._packets)
        for index, payload in self._payloads.items():
            host_packets[index] = with_payload(self._packets[index], payload, self._flags.get(index))
        return host_packets


def upload_packet(packet: Packet, device: torch.device) -> Packet:
    """Returns ``packet`` on ``device``, to be decoded in the current stream. It does not wait for a GPU."""
    if device.type != "cuda" or is_on_gpu(packet):
        return packet
    payload = packet.payload
    if not isinstance(payload, torch.Tensor):
        payload = torch.tensor(payload, dtype=torch.uint8, device="cpu")  # a parsed payload is read-only
    return with_payload(packet, upload(payload, device))
