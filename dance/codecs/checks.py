"""Checks of the arguments of encode, decode, reduce and mix; they raise ValueError with a remedy."""

from __future__ import annotations

from collections.abc import Sequence
from operator import index
from typing import Any

import numpy as np

from dance.codecs.arrays import KINDS, Memory, kind_of
from dance.codecs.packet import Packet, place_text

SIZES = (4, 2, 2)  # bytes of an element, by dtype
FLT_MAX = float(np.finfo(np.float32).max)


def open_state(name: str, state: Any, x: Memory) -> tuple[int, int]:
    kind = KINDS.get(type(state)) or kind_of(state, name)
    memory = kind.write(state, name)
    address, numel, device, _, dtype = memory
    if numel != x[1] or device != x[2]:
        check_same(name, memory, x[1], x[2])
    if -4 * numel < address - x[0] < 4 * numel and overlap(memory, x):  # 4 is the largest of SIZES
        what = "is the input itself" if address == x[0] else "overlaps the input"
        raise ValueError(f"{name}: {what}; pass an array of its own")
    return address, dtype


def overlap(a: Memory, b: Memory) -> bool:
    return meet(a[0], SIZES[a[4]] * a[1], b[0], SIZES[b[4]] * b[1])


def meet(a: int, a_nbytes: int, b: int, b_nbytes: int) -> bool:
    return a < b + b_nbytes and b < a + a_nbytes


def check_packets(packets: Any) -> None:
    if isinstance(packets, Packet):
        raise ValueError("reduce: expected a list of at least one Packet, got a single one; pass [packet]")
    if not isinstance(packets, Sequence) or isinstance(packets, (str, bytes)):
        raise ValueError(
            f"reduce: expected a list of at least one Packet, got {type(packets).__name__}; "
            "pass list(...) of it"
        )
    if not packets:
        raise ValueError("reduce: expected a list of at least one Packet, got an empty one")
    for k, p in enumerate(packets):
        if not isinstance(p, Packet):
            raise ValueError(
                f"reduce: expected a list of at least one Packet, got {type(p).__name__} at {k}; "
                "see Packet.from_bytes"
            )


def check_apart(name: str, address: int, num_bytes: int, packets: Sequence[Packet]) -> None:
    """Raises ValueError if memory to be written overlaps a packet that is read."""
    for k, p in enumerate(packets):
        if meet(address, num_bytes, p._memory[0], p._memory[1]):
            own = "a packet" if name == "out" else "an array"
            what = f"is packet {k}" if address == p._memory[0] else f"lies in the memory of packet {k}"
            raise ValueError(f"reduce: {name} {what}; pass {own} of its own")


def check_same(name: str, memory: Memory, numel: int, device: int) -> None:
    if memory[1] != numel:
        raise ValueError(f"{name}: expected {numel} elements, got {memory[1]}")
    if memory[2] != device:
        raise ValueError(
            f"{name}: expected {place_text(device)}, got {place_text(memory[2])}; move one of the two"
        )


def checked(who: str, seed: int, nonfinite: str) -> int:
    """Returns the seed as int. Raises ValueError for an invalid seed or ``nonfinite``."""
    if nonfinite != "raise" and nonfinite != "zero":
        raise ValueError(f"{who}: expected nonfinite 'raise' or 'zero', got {nonfinite!r}")
    try:
        number = seed if type(seed) is int else index(seed)  # index accepts NumPy's integers
    except TypeError:
        number = -1
    if number >> 64:
        raise ValueError(f"{who}: expected an integer seed in [0, 2^64), got {seed!r}")
    return number


def finite(who: str, name: str, value: Any) -> float:
    try:
        number = float("nan") if isinstance(value, (str, bytes)) else float(value)
    except (TypeError, ValueError, OverflowError):
        number = float("nan")
    if not abs(number) <= FLT_MAX:
        raise ValueError(f"{who}: expected a finite {name} of float32, got {value!r}")
    return number


def refused_out(who: str, out: Any) -> ValueError:
    return ValueError(
        f"{who}: out must be a Packet to reuse, got {type(out).__name__}; "
        "pass a Packet, or decode into an array"
    )
