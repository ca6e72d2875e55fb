"""Copies the packets and tensors of messages between a GPU and the host, in a side stream.

Kernels stay in the caller's stream, because gossip and GANs need their results before training continues.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

import torch

from dance.codecs.packet import Packet, is_on_gpu
from dance.distributed.devices.device_packets import PacketDownload, upload_packet
from dance.distributed.devices.streams import Download, SideStream, refuse_capture, upload, use_stream
from dance.errors import NonFiniteError

_SIDE_STREAM = SideStream()


class Downloads:
    """Copies of ``packets`` and ``tensors`` on the host. The constructor waits once for each GPU.

    Anything that is on the host already is not copied, and neither is a packet of CuPy.
    """

    def __init__(self, packets: Iterable[Packet] = (), tensors: Iterable[torch.Tensor] = ()) -> None:
        gpu_packets = [
            packet for packet in dict.fromkeys(packets) if get_packet_device(packet).type == "cuda"
        ]
        gpu_tensors = [tensor for tensor in tensors if tensor.is_cuda]
        devices = {get_packet_device(packet) for packet in gpu_packets} | {
            tensor.device for tensor in gpu_tensors
        }
        with ExitStack() as stack:
            for device in devices:
                stack.enter_context(_SIDE_STREAM.run_after_current(device))
            tensor_downloads = {tensor: Download(tensor) for tensor in gpu_tensors}
            packet_download = PacketDownload(gpu_packets)
        # Last to first: once the last copy has arrived, all have.
        self._packets = dict(zip(gpu_packets, packet_download.wait(), strict=True))
        self._tensors = {tensor: tensor_downloads[tensor].wait() for tensor in reversed(gpu_tensors)}

    def get_packet(self, packet: Packet) -> Packet:
        """Returns the copy of ``packet``. Raises NonFiniteError if its encode has found NaN or infinity."""
        host_packet = self._packets.get(packet, packet)
        try:
            host_packet.check_finite()
        except NonFiniteError:
            # A packet raises only at its first check. Use up that of the original, too, so that the caller
            # can still send it.
            packet.check_finite()
            raise
        return host_packet

    def get_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._tensors.get(tensor, tensor)


def get_packet_device(packet: Packet) -> torch.device:
    """Returns the GPU of a packet that was encoded from a CUDA tensor or moved there, and else the CPU."""
    if is_on_gpu(packet) and isinstance(packet.payload, torch.Tensor):
        return packet.payload.device
    return torch.device("cpu")


def move_packet(packet: Packet, device: torch.device) -> Packet:
    """Returns ``packet`` on ``device``, for use in the current stream. An upload does not wait."""
    if get_packet_device(packet) == device:
        return packet
    packet = Downloads([packet]).get_packet(packet)
    if device.type != "cuda" or is_on_gpu(packet):  # only a packet of CuPy is still on a GPU
        return packet
    with _uploading(device):
        packet = upload_packet(packet, device)
    packet.payload.record_stream(torch.cuda.current_stream(device))
    return packet


def upload_tensor(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Returns a CPU tensor on ``device``, for use in the current stream. It does not wait for a GPU."""
    if device.type != "cuda":
        return tensor.to(device)
    with _uploading(device):
        tensor = upload(tensor, device)
    tensor.record_stream(torch.cuda.current_stream(device))
    return tensor


@contextmanager
def _uploading(device: torch.device) -> Iterator[None]:
    """Runs its block beside the work in the current stream, whose later work waits for it."""
    refuse_capture(device)
    side_stream = _SIDE_STREAM.get_stream(device)
    with use_stream(side_stream):
        yield
    torch.cuda.current_stream(device).wait_stream(side_stream)


def read_scalars(scalars: Iterable[torch.Tensor]) -> list[float]:
    """Returns the values of tensors without dimensions, waiting once for each GPU."""
    scalars = list(scalars)
    if all(scalar.is_cpu for scalar in scalars):
        return [float(scalar) for scalar in scalars]
    devices = {scalar.device for scalar in scalars}
    if len(devices) == 1 and scalars[0].is_cuda:  # one copy for all
        stacked = torch.stack(scalars)
        return Downloads(tensors=[stacked]).get_tensor(stacked).double().tolist()
    downloads = Downloads(tensors=scalars)
    return [float(downloads.get_tensor(scalar)) for scalar in scalars]


def are_finite(tensors: Iterable[torch.Tensor]) -> bool:
    """Returns whether the float32 sum of each tensor is finite, waiting once for each GPU."""
    tensors = [torch.view_as_real(x.resolve_conj()) if x.is_complex() else x for x in tensors]
    tensors = [x.detach() for x in tensors if x.is_floating_point()]
    if tensors and all(x.is_cuda and x.dtype == torch.float32 and x.layout is torch.strided for x in tensors):
        sums = list(torch._foreach_norm(tensors, 1))  # one kernel for all
    else:
        sums = [tensor.sum(dtype=torch.float32) for tensor in tensors]
    return all(math.isfinite(total) for total in read_scalars(sums))
