"""Prepares a sum to leave its node: adds unseeded noise, rounds it, and packs it into few bytes.

Most rounded numbers are near 0, and take two to three bits each. They have their noise already, so neither
the bytes nor their number reveal more than epsilon allows.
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
_BYTES, _PLACES = 3, np.array([1, 1 << 8, 1 << 16])
_LOW, _MORE = 0x7F, 0x80


def from_system(count: int) -> Tensor:
    """Draws standard normal numbers (count,), float64, from the operating system's randomness.

    Each takes 128 random bits, so tails reach 13 deviations. No seed is involved: with a guessed seed the
    noise could be subtracted, and torch's generator on the CPU has only 2^32 of them.
    """
    high, bits = np.frombuffer(os.urandom(16 * count), np.uint64).reshape(2, count)
    below_half = (high + ((bits >> np.uint64(1)) + 0.5) * 2.0**-63) * 2.0**-65
    sign = 1.0 - 2.0 * (bits & np.uint64(1)).astype(np.float64)
    found: Tensor = torch.special.ndtri(torch.from_numpy(below_half)) * torch.from_numpy(sign)
    return found


def released(sums: Tensor, noise: float, draw: Draw, steps: int = 1) -> Tensor:
    """Adds noise of this deviation, and returns the sums as integers in units of noise / steps, float32.

    sums: float64, to which one image adds a vector of norm 1 at most. Rounding removes the low-order bits of
    floats, which can reveal a sum despite its noise (Mironov 2012). It adds 4 % to the noise, or 1 % with
    `steps=2`.
    """
    noisy = sums / noise + draw(sums.numel()).view(sums.shape)
    return (noisy * steps).round().float()


def pack(numbers: Tensor) -> Tensor:
    """Returns whole numbers, float32 of any shape, as a vector of fewer float32."""
    flat = numbers.flatten().to(torch.int64).numpy()
    rest = np.abs(flat) * 2 + (flat < 0)
    digits = [rest & _LOW]  # of 7 bits, the lowest first; the eighth bit says that another one follows
    while (rest := rest >> 7).any():
        digits[-1] = digits[-1] | np.where(rest > 0, _MORE, 0)
        digits.append(np.where(rest > 0, rest & _LOW, -1))
    columns = np.stack(digits, 1).ravel()
    text = columns[columns >= 0].astype(np.uint8).tobytes()
    coder = zlib.compressobj(9, strategy=zlib.Z_HUFFMAN_ONLY)
    data = coder.compress(text) + coder.flush()
    data += bytes(-len(data) % _BYTES)
    groups = np.frombuffer(data, np.uint8).reshape(-1, _BYTES).astype(np.int64)
    return torch.from_numpy((groups @ _PLACES).astype(np.float32))


def unpack(packed: Tensor, count: int) -> Tensor:
    """Returns the `count` numbers of `pack`, float64. Raises DanceError for malformed input."""
    values = packed.numpy().astype(np.int64)
    data = ((values[:, None] // _PLACES) & 0xFF).astype(np.uint8).tobytes()
    try:
        text = np.frombuffer(zlib.decompressobj().decompress(data, 10 * count), np.uint8)
    except zlib.error as error:
        raise _damaged(str(error)) from None
    ends = np.flatnonzero(text < _MORE)
    if len(ends) != count or (count and ends[-1] != len(text) - 1):
        raise _damaged(f"{len(ends)} numbers instead of {count}")
    starts = np.concatenate([[0], ends[:-1] + 1])
    place = np.arange(len(text)) - np.repeat(starts, ends - starts + 1)
    if len(text) and place.max() > 8:
        raise _damaged("a number is too large")
    parts = (text & _LOW).astype(np.int64) << (7 * place)
    rest = np.add.reduceat(parts, starts) if count else parts
    return torch.from_numpy(np.where(rest & 1, -(rest >> 1), rest >> 1).astype(np.float64))


def _damaged(why: str) -> DanceError:
    return DanceError(f"moments: a node's sums are damaged ({why}); use the same version of dance everywhere")
