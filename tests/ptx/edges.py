"""Compares the kernels with the NumPy reference on values that random data does not reach.

Usage: PYTHONPATH=tests python -m ptx.edges. These are the ties and limits of the GPU's conversions, and the
blocks whose rotation overflows 16 bits.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import reference
from ptx import build, gpu

EDEN_BLOCK = 1024
SEED = 5


def upload(values: np.ndarray, dtype: str = "float32") -> gpu.GpuArray:
    """Returns an aligned copy on the device, as the kernels of whole blocks need it."""
    memory = gpu.allocate(values.nbytes).view(values.dtype)
    memory[:] = values
    return gpu.GpuArray(memory, dtype)


def list_ties(mantissa_bits: int, largest: float) -> np.ndarray:
    """Returns all float32 of one more mantissa bit up to ``largest``, and their neighbours, in both signs."""
    ties = np.arange(0, 0x7F800001, 1 << (22 - mantissa_bits), dtype=np.uint32)
    sizes = np.concatenate([ties[1:] - 1, ties[:-1], ties[:-1] + 1]).view(np.float32)
    sizes = np.sort(sizes[sizes <= largest])
    return np.concatenate([sizes, -sizes])


def compare_round_trip(codec: str, x: np.ndarray) -> None:
    import dance

    residual = upload(np.full_like(x, -0.0))
    encoded, expected_residual = reference.encode_feedback(reference.codec(codec), x, residual.raw, seed=SEED)
    packet = dance.encode_feedback(upload(x), residual, codec, seed=SEED)
    assert packet.payload.raw.tobytes() == encoded.payload, f"{codec}: payload"
    assert residual.raw.tobytes() == expected_residual.tobytes(), f"{codec}: residual"
    decoded = dance.decode(packet, out=upload(x))
    assert decoded.raw.tobytes() == reference.decode(encoded.packet).tobytes(), f"{codec}: decoded"


def check_fp8(name: str, mantissa_bits: int, largest: float) -> None:
    """Each block starts with the format's largest number, so its scale is 1 and ties stay ties."""
    ties = list_ties(mantissa_bits, largest)
    blocks = np.full((len(ties) // 255 + 1, 256), largest, np.float32)
    blocks[:, 1:] = np.resize(ties, (len(blocks), 255))
    compare_round_trip(f"fp8:format={name}", blocks.ravel())


def check_narrow_output(dtype: str, ties: np.ndarray) -> None:
    """A sum of an uncompressed packet and zeros brings any float32 to the conversion."""
    import dance

    x = np.pad(ties, (0, -len(ties) % EDEN_BLOCK))
    expected = reference.store(x + np.float32(0), dtype)
    exact = dance.encode(upload(x), "none")
    for codec in ("int8", "eden:bits=1"):
        zeros = dance.encode(upload(np.zeros_like(x)), codec)
        total = dance.reduce([exact, zeros], out=upload(np.ones_like(expected), dtype))
        assert total.raw.tobytes() == expected.tobytes(), f"{codec} to {dtype}"


def check_rotation(bits: int) -> None:
    import dance

    codec = f"eden:bits={bits}"
    oracle = reference.codec(codec)
    x = np.ones(EDEN_BLOCK, np.float32)
    template = reference.encode(oracle, x, seed=SEED).packet
    packet = dance.encode(upload(x), codec, seed=SEED)

    def decode_codes(codes: np.ndarray) -> np.ndarray:
        packet.payload.raw[: len(codes)] = codes
        expected = reference.decode(replace(template, payload=packet.payload.raw.tobytes()))
        assert dance.decode(packet, out=upload(x)).raw.tobytes() == expected.tobytes(), f"{codec}: codes"
        return expected

    # Equal codes add up in one place of the transform.
    codes_nbytes = EDEN_BLOCK * bits // 8
    decode_codes(np.full(codes_nbytes, 0x00, np.uint8))
    decode_codes(np.full(codes_nbytes, 0xFF, np.uint8))
    # The effect of changing a few codes is a block whose rotation has all of its norm in those places.
    codes = np.random.default_rng(bits).integers(0, 256, codes_nbytes, np.uint8)
    before = decode_codes(codes)
    codes[0] ^= 0xFF
    compare_round_trip(codec, decode_codes(codes) - before)
    # Single elements take the first transform to its limit.
    compare_round_trip(codec, np.eye(EDEN_BLOCK, dtype=np.float32)[::65].ravel())


def main() -> None:
    gpu.start(*build.core())
    check_fp8("e4m3", 3, 448.0)
    check_fp8("e5m2", 2, 57344.0)
    check_narrow_output("bfloat16", list_ties(7, reference.FLT_MAX))
    half_ties = list_ties(10, 2.0**17)
    check_narrow_output("float16", half_ties[np.abs(half_ties) >= 2.0**-26])
    for bits in (1, 2, 3, 4):
        check_rotation(bits)


if __name__ == "__main__":
    main()
