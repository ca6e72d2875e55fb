"""The codec ``lossless`` in packets; tests/patches has its payloads."""

from __future__ import annotations

import pickle
import struct
from typing import Any

import numpy as np
import pytest
import torch
from reference import lossless as oracle

import dance
from dance.codecs import _native

DTYPES = {torch.float32: (torch.int32, 8), torch.float16: (torch.int16, 5), torch.bfloat16: (torch.int16, 8)}


@pytest.mark.parametrize("numel", [0, 1, 70_000])
@pytest.mark.parametrize("dtype", DTYPES)
def test_a_packet_keeps_every_bit(dtype: torch.dtype, numel: int) -> None:
    word, exponent_bits = DTYPES[dtype]
    x = torch.randn(numel, generator=torch.Generator().manual_seed(0)).to(dtype)
    x[:4] = torch.tensor([float("nan"), -0.0, float("-inf"), 1e-40])[:numel]
    packet = dance.encode(x, "lossless")
    words = x.view(word).numpy().view(f"u{x.element_size()}")
    assert packet.to_bytes()[64:] == oracle.payload(None, words, exponent_bits)
    assert packet.nbytes <= packet.codec.packet_nbytes(numel, dtype)
    for each in (packet, pickle.loads(pickle.dumps(packet)), dance.Packet.from_bytes(packet.to_bytes())):
        assert torch.equal(dance.decode(each, out=torch.empty_like(x)).view(word), x.view(word))
    assert dance.encode(torch.zeros_like(x), "lossless", out=packet).nbytes < 100
    assert torch.equal(dance.decode(dance.encode(x, "lossless", out=packet)).view(word), x.view(word))


@pytest.mark.parametrize("dtype", DTYPES)
def test_sums_and_feedback_give_what_none_gives(dtype: torch.dtype) -> None:
    def results(codec: str) -> list[Any]:
        x, y, residual, reference = torch.randn(4, 3000, generator=torch.Generator().manual_seed(0))
        packets = [dance.encode(x.to(dtype), codec), dance.encode_feedback(y.to(dtype), residual, codec)]
        packets.append(dance.encode_difference(x.to(dtype), reference, codec))
        packets.append(dance.reduce(packets, codec=codec, residual=residual))
        with pytest.raises(dance.NonFiniteError) as raised:
            dance.encode_feedback(torch.cat([x[1:], torch.tensor([np.inf])]), residual, codec)
        packets.append(raised.value.packet)
        assert {str(each.codec) for each in packets} == {codec}
        added = dance.decode(packets[0], out=y.clone(), add=True, weight=0.5)
        return [*map(dance.decode, packets), dance.reduce(packets, mean=True), added, residual, reference]

    assert all(map(torch.equal, results("lossless"), results("none")))


def test_a_forged_packet_is_refused() -> None:
    data = dance.encode(np.linspace(1, 2, 500, dtype=np.float32), "lossless").to_bytes()

    def forged(payload: bytes, numel: int = 500, block: int = 0) -> bytes:
        head = data[:8] + struct.pack("<QQH", numel, len(payload), block) + data[26:56]
        head += struct.pack("<I", _native.crc32c(payload))
        return head + struct.pack("<I", _native.crc32c(head)) + payload

    payload = data[64:]
    assert forged(payload) == data
    wrong = [forged(payload[:-1]), forged(payload + b"\0"), forged(b"\0"), forged(payload, block=1)]
    for each in (*wrong, *(forged(payload, numel) for numel in (0, 499, 501, 1 << 27))):
        with pytest.raises(dance.FrameError):
            dance.Packet.from_bytes(each)


def test_float64_is_refused_instead_of_rounded() -> None:
    x = np.array([0.1, 1e300])
    for each in (x, torch.from_numpy(x)):
        with pytest.raises(ValueError, match="float64 would lose bits"):
            dance.encode(each[:1], "lossless")
    assert dance.decode(dance.encode(x.view(np.float32), "lossless")).tobytes() == x.tobytes()
