"""What a kernel on a GPU needs besides its arrays: a stream, scratch memory, and flags for its result."""

from __future__ import annotations

from dance.codecs.arrays import Kind
from dance.codecs.packet import Packet


def new_scratch(kind: Kind, nbytes: int, device: int) -> tuple[object, int]:
    """Returns scratch memory on a GPU, and its address. Hold it until the kernel is enqueued.

    That is long enough, because the allocators of torch and CuPy reuse memory in stream order.
    """
    if not nbytes:
        return None, 0
    return kind.new_payload(nbytes, device)


def prepare_gpu_encode(packet: Packet, nonfinite: str) -> tuple[int, int]:
    """Gives ``packet`` the current stream and new flags, and returns the addresses of both.

    The address of the flags is 0 if nobody will read them, or if an empty array launches no kernel.
    """
    packet._raises_nonfinite = nonfinite == "raise"
    needs_flags = packet._raises_nonfinite or not packet.codec.fixed_size
    flags_address = 0
    if needs_flags and packet.numel > 0:
        packet._flags, flags_address = packet._kind.new_flags(packet._device)
    packet._stream, stream_address = packet._kind.stream(packet._device)
    return stream_address, flags_address
