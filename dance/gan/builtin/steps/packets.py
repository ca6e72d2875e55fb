"""Encodes the tensors of a node with the seed of their message, and decodes those of a peer."""

from __future__ import annotations

import torch
from torch import Tensor

import dance
from dance.codecs import Codec, Lossless
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.device_packets import coding_device
from dance.distributed.pcie import move_packet
from dance.gan.builtin.config.image_blocks import codec_text

NONE = dance.codec("none")
FP16 = dance.codec("fp16")
_CPU = torch.device("cpu")


def encode_packet(
    tensor: Tensor,
    codec: Codec,
    run_seed: int,
    step: int,
    source: int,
    key: str,
    residual: Tensor | None = None,
) -> Packet:
    """Encodes a tensor of any device, with a seed derived from run, step, sender and key."""
    seed = derive_seed(run_seed, step, source, key, "packet")
    if residual is None:
        tensor = tensor.to(coding_device(tensor.device))
        if isinstance(codec, Lossless):  # it keeps NaN, for which other codecs raise
            dance.encode(tensor, NONE).check_finite()
        packet = dance.encode(tensor, codec, seed=seed)
    else:
        packet = dance.encode_feedback(tensor.to(residual.device), residual, codec, seed=seed)
    packet.sender = source
    packet.round = step
    return packet


def decode_packet(packet: Packet, device: torch.device = _CPU) -> Tensor:
    """Decodes a packet of any device into a new tensor on `device`."""
    out = torch.empty(packet.shape, device=device)
    dance.decode(move_packet(packet, device), out=out)
    if isinstance(packet.codec, Lossless) and not out.isfinite().all():
        raise dance.FrameError(f"node {packet.sender} sent values that are not finite")
    return out


def parse_image_codec(text: str, image_numel: int) -> Codec:
    """Parses a codec's text, which may contain `block=image`."""
    return dance.codec(codec_text(text, image_numel))
