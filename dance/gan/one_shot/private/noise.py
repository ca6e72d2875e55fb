"""Prepares a sum to leave its node: adds unseeded noise, rounds it, and packs it into few bytes.

Most rounded numbers are near 0, and take two to three bits each. They have their noise already, so neither
the bytes nor their number reveal more than epsilon allows.

The packed format stores 2 |n| + (1 if n < 0) as a varint: digits of 7 bits, the lowest first, whose eighth
bit says that another one follows. zlib's Huffman code compresses these bytes, and three of its bytes make one
float32.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from dance.errors import DanceError

# Returns the given number of standard normal numbers, float64. Tests pass their own.
Draw = Callable[[int], Tensor]
# Bytes travel as whole numbers in float32, which holds 24 bits of them exactly.
_BYTES_PER_FLOAT = 3
_BYTE_WEIGHTS = np.array([1, 1 << 8, 1 << 16])
_DIGIT_MASK = 0x7F
_CONTINUES = 0x80
_DIGIT_BITS = 7
_MAX_DIGITS = 9  # 63 bits
_NO_DIGIT = -1


def from_system(count: int) -> Tensor:
    """Draws standard normal numbers (count,), float64, from the operating system's randomness.

    Each takes 128 random bits, so tails reach 13 deviations. No seed is involved: with a guessed seed the
    noise could be subtracted, and torch's generator on the CPU has only 2^32 of them.
    """
    high_bits, low_bits = np.frombuffer(os.urandom(16 * count), np.uint64).reshape(2, count)
    # 127 bits give a probability in (0, 1/2], where floats resolve the tail; the last bit gives the sign.
    fraction = ((low_bits >> np.uint64(1)) + 0.5) * 2.0**-63
    probability = (high_bits + fraction) * 2.0**-65
    sign = 1.0 - 2.0 * (low_bits & np.uint64(1)).astype(np.float64)
    noise: Tensor = torch.special.ndtri(torch.from_numpy(probability)) * torch.from_numpy(sign)
    return noise


def released(sums: Tensor, noise: float, draw: Draw, steps: int = 1) -> Tensor:
    """Adds noise of this deviation, and returns the sums as integers in units of noise / steps, float32.

    sums: float64, to which one image adds a vector of norm 1 at most. Rounding removes the low-order bits of
    floats, which can reveal a sum despite its noise (Mironov 2012). It adds 4 % to the noise, or 1 % with
    `steps=2`.
    """
    noisy_sums = sums / noise + draw(sums.numel()).view(sums.shape)
    return (noisy_sums * steps).round().float()


def pack(numbers: Tensor) -> Tensor:
    """Returns whole numbers, float32 of any shape, as a vector of fewer float32."""
    varints = _encode_varints(numbers.flatten().to(torch.int64).numpy())
    coder = zlib.compressobj(9, strategy=zlib.Z_HUFFMAN_ONLY)
    data = coder.compress(varints) + coder.flush()
    data += bytes(-len(data) % _BYTES_PER_FLOAT)  # padding to whole floats
    groups = np.frombuffer(data, np.uint8).reshape(-1, _BYTES_PER_FLOAT).astype(np.int64)
    return torch.from_numpy((groups @ _BYTE_WEIGHTS).astype(np.float32))


def _encode_varints(integers: np.ndarray) -> bytes:
    codes = np.abs(integers) * 2 + np.where(integers < 0, 1, 0)
    digits = [codes & _DIGIT_MASK]  # an array per digit position
    remainder = codes >> _DIGIT_BITS
    while remainder.any():
        continues = remainder > 0
        digits[-1] = digits[-1] | np.where(continues, _CONTINUES, 0)
        digits.append(np.where(continues, remainder & _DIGIT_MASK, _NO_DIGIT))
        remainder = remainder >> _DIGIT_BITS
    stream: np.ndarray = np.stack(digits, 1).ravel()
    stream = stream[stream != _NO_DIGIT]
    return bytes(stream.astype(np.uint8))


def unpack(message: Tensor, count: int) -> Tensor:
    """Returns the `count` numbers of `pack`, float64. Raises DanceError for malformed input."""
    values = message.numpy().astype(np.int64)
    data = ((values[:, None] // _BYTE_WEIGHTS) & 0xFF).astype(np.uint8).tobytes()
    max_nbytes = (_MAX_DIGITS + 1) * count  # bounds the memory that a malformed message can take
    try:
        varints = zlib.decompressobj().decompress(data, max_nbytes)
    except zlib.error as error:
        raise _damage_error(str(error)) from None
    integers = _decode_varints(np.frombuffer(varints, np.uint8), count)
    return torch.from_numpy(integers.astype(np.float64))


def _decode_varints(varints: np.ndarray, count: int) -> np.ndarray:
    """Returns the integers in an array of bytes. Raises DanceError unless it has exactly `count`."""
    ends = np.flatnonzero(varints < _CONTINUES)
    if len(ends) != count or (count and ends[-1] != len(varints) - 1):
        raise _damage_error(f"{len(ends)} numbers instead of {count}")
    starts = np.concatenate([[0], ends[:-1] + 1])
    digit_positions = np.arange(len(varints)) - np.repeat(starts, ends - starts + 1)
    if len(varints) and digit_positions.max() >= _MAX_DIGITS:
        raise _damage_error("a number is too large")
    digit_values = (varints & _DIGIT_MASK).astype(np.int64) << (_DIGIT_BITS * digit_positions)
    codes = np.add.reduceat(digit_values, starts) if count else digit_values
    magnitudes = codes >> 1
    values: np.ndarray = np.where(codes & 1, -magnitudes, magnitudes)
    return values


def _damage_error(reason: str) -> DanceError:
    return DanceError(
        f"moments: a node's sums are damaged ({reason}); use the same version of dance everywhere"
    )
