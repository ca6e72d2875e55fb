"""Lossless payloads and digests, from csrc/spec/format.md: plain Python and NumPy, one rule at a time."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import numpy as np

CHUNK, BLOCK, GOLDEN = 65536, 1024, 0x9E3779B97F4A7C15


def mix(x: int) -> int:
    x %= 2**64
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    x = (x ^ x >> 27) * 0x94D049BB133111EB % 2**64
    return x ^ x >> 31


KEYS = np.array([mix((j + 1) * GOLDEN) for j in range(512)], np.uint64).view(np.uint32)


def padded(words: Any) -> Any:
    return np.concatenate([words, np.zeros(-words.size % BLOCK, words.dtype)])


def digest(words: Any) -> int:
    """``words``: a flat array of uint8, uint16 or uint32, as everywhere here."""
    total = 0
    for b, block in enumerate(padded(words).reshape(-1, BLOCK)):
        halves = block.view(np.uint32)
        keyed = (halves + KEYS[: halves.size]).astype(np.uint64)
        total += mix(int((keyed[0::2] * keyed[1::2]).sum()) + (b + 1) * GOLDEN)
    return total % 2**64


def samples(values: Any, count: int) -> list[int]:
    return [int(values[i * 40503 % 65536 * len(values) // 65536]) for i in range(count)]


def field(value: int, count: int) -> str:
    """Bits as text, in the order of the stream."""
    return format(value % 2**count + 2**count, "b")[:0:-1]


def number(value: int, order: int) -> str:
    length = (value + 2**order).bit_length() - 1
    return "0" * (length - order) + "1" + field(value + 2**order, length)


def rice(values: list[int], k: int) -> str:
    quotients = [value >> k for value in values]
    return (
        "".join("0" * min(q, 8) + "1" for q in quotients)
        + "".join(number(q - 8, 0) for q in quotients if q >= 8)
        + "".join(field(value, k) for value in values)
    )


def listed(values: Any, order: int) -> str:
    ranks = np.flatnonzero(values)
    length, count = len(values), len(ranks)
    if count == 0:
        return number(0, order)
    if 3 * count > 2 * length:
        k = (4 * sum(int(value).bit_length() for value in values) - length) // (4 * length)
        return number(1, order) + number(k, 1) + rice(values.tolist(), k)
    k = ((length - count // 2) // count).bit_length() - 1
    gaps = np.diff(ranks, prepend=-1) - 1
    return number(count + 1, order) + rice(gaps.tolist(), k) + listed(values[ranks] - 1, 0)


def to_bytes(bits: str) -> bytes:
    return int(bits[::-1], 2).to_bytes(-(-len(bits) // 8), "little")


def sparse(classes: Any, steps: Any, num_classes: int) -> bytes:
    bits, before = "", 0
    for c in range(num_classes):
        own = steps[classes == c]
        bits += listed(np.abs(own), max(3, before.bit_length()))
        bits += "".join("1" if step < 0 else "0" for step in own[own != 0])
        before = int(np.count_nonzero(own))
    return to_bytes(bits)


def symbol_of(size: int) -> int:
    high = size.bit_length() - 1
    return size if size < 2 else 2 * high + (size >> (high - 1) & 1)


def table_of(symbols: list[int]) -> tuple[str, list[int]]:
    """Returns the bits that describe a class, and its frequencies."""
    counts = Counter(symbols)
    if not counts:
        return number(0, 3), []
    weights = [(math.isqrt(counts[s]) + 1) // 2 for s in range(max(counts) + 1)]
    bits, before = number(len(weights) - min(counts), 3) + number(min(counts), 0), 8
    for weight in weights[min(counts) :]:
        bits += number(weight, (before // 2).bit_length())
        before = weight
    total = sum(weight**2 for weight in weights)
    frequencies = [weight and 1 + weight**2 * (1024 - len(counts)) // total for weight in weights]
    frequencies[weights.index(max(weights))] += 1024 - sum(frequencies)
    return bits, frequencies


def dense(classes: Any, steps: Any) -> bytes:
    symbols = [symbol_of(abs(step)) for step in steps.tolist()]
    tables = [table_of(np.array(symbols)[classes == c].tolist()) for c in range(16)]
    states, words = [2**15] * 32, []

    def put(lane: int, start: int, frequency: int, scale_bits: int) -> None:
        x = states[lane]
        if x >= frequency << (31 - scale_bits):
            words.append(x % 2**16)
            x >>= 16
        states[lane] = (x // frequency << scale_bits) + x % frequency + start

    for first in range(len(steps) - 32, -1, -32):
        group = list(
            enumerate(zip(*(each[first : first + 32] for each in (classes, steps, symbols)), strict=True))
        )
        for shift in (15, 0):
            for lane, (_, step, symbol) in group:
                count = min(15, max(0, (min(30, symbol // 2) if symbol > 1 else symbol) - shift))
                put(lane, (2 * abs(int(step)) + int(step < 0) >> shift) % 2**count, 1, count)
        for lane, (c, _, symbol) in group:
            put(lane, sum(tables[c][1][:symbol]), tables[c][1][symbol], 10)
    head = to_bytes("".join(bits for bits, _ in tables))
    return head + np.array(words, "<u2").tobytes() + np.array(states, "<u4").tobytes()


def plane(values: Any, low: int, level: int = 0) -> bytes:
    if len(values) > 1 and (values == values[0]).all():
        return bytes([1, values[0]])
    raw = b"\0" + values.tobytes()
    if len(values) < 64 or level == 6:
        return raw
    for extra in range(3 if low == level == 0 else 1):
        high = values >> (low + extra) << (low + extra)
        counts = Counter(samples(high, 256))
        common = sorted(range(256), key=lambda byte: (-counts[byte], byte))[:3]
        covered = sum(counts[byte] for byte in common)
        if not 32 <= covered < 112:
            break
    if covered < 96:
        return raw
    codes = np.select([high == byte for byte in common], [0, 1, 2], 3)
    rows = [codes & 1, codes >> 1, *(values >> b & 1 for b in range(low + extra))]
    bits = b"".join(
        np.packbits(np.pad(row, (0, -len(row) % 64)), bitorder="little").tobytes() for row in rows
    )
    coded = bytes([2 + extra, *common]) + bits + plane(high[codes == 3], 0, level + 1)
    return coded if len(coded) < len(raw) else raw


def plain(words: Any, exponent_bits: int) -> bytes:
    planes = list(words.view(np.uint8).reshape(-1, words.itemsize).T)
    if exponent_bits:
        top = planes[-2:]
        planes[-2:] = [each << 1 | lower >> 7 for each, lower in zip(top, top[::-1], strict=True)]
    lows = [0] * (len(planes) - 1) + [8 - exponent_bits if exponent_bits else 0]
    return b"".join(map(plane, planes, lows))


def chunk(old: Any, new: Any, exponent_bits: int) -> tuple[int, bytes]:
    """Returns the mode and the bytes."""
    if old is None:
        return 3, plain(new, exponent_bits)
    steps = (padded(new) - padded(old)).view(f"i{new.itemsize}").astype(np.int64)
    exponents = padded(old).astype(np.int64) >> (8 * new.itemsize - 1 - exponent_bits) & 2**exponent_bits - 1
    classes = np.clip(max(samples(exponents[: old.size], 32)) - exponents, 0, 15)
    changed = np.count_nonzero(steps)
    if changed == 0:
        return 0, b""
    if changed > max(new.size // 4, 4096):
        mode, data = 2, dense(classes, steps)
    elif changed > 1536:
        mode, data = 1, sparse(classes, steps, 16)
    else:
        mode, data = 0, sparse(classes // 2, steps, 8)
    if 2 * len(data) > new.nbytes and len(alone := plain(new, exponent_bits)) < len(data):
        return 3, alone
    return mode, data


def payload(old: Any, new: Any, exponent_bits: int) -> bytes:
    """``old`` is None without a base."""
    out = bytearray()
    for start in range(0, new.size, CHUNK):
        part = slice(start, start + CHUNK)
        mode, data = chunk(None if old is None else old[part], new[part], exponent_bits)
        frame = 4 * len(data) + mode
        while frame >= 128:
            out.append(frame % 128 + 128)
            frame //= 128
        out += bytes([frame]) + data
    return bytes(out)
