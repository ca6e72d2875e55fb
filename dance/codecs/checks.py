"""Checks of the arguments of encode, decode, reduce and mix; they raise ValueError with a remedy."""

from __future__ import annotations

from collections.abc import Sequence
from operator import index
from typing import Any

import numpy as np

from dance.codecs.arrays import KINDS, Array, Memory, kind_of
from dance.codecs.packet import Packet, place_text

ELEMENT_NBYTES = (4, 2, 2)  # bytes of an element, by dtype
_MAX_ELEMENT_NBYTES = max(ELEMENT_NBYTES)
FLOAT32_MAX = float(np.finfo(np.float32).max)


def open_state(name: str, state: Array, input_memory: Memory) -> tuple[int, int]:
    """Returns address and dtype of an array that an encode updates, such as a residual.

    It must have the size and device of the input, and memory of its own.
    """
    # The kind is the adapter of the array's library. Reading the cache of `kind_of` saves a call.
    kind = KINDS.get(type(state)) or kind_of(state, name)
    memory = kind.write(state, name)  # writes nothing; raises unless the array is contiguous and writable
    address, numel, device, _, dtype = memory
    input_address, input_numel, input_device, _, _ = input_memory
    if numel != input_numel or device != input_device:
        check_size_and_device(name, memory, input_numel, input_device)
    max_nbytes = _MAX_ELEMENT_NBYTES * numel
    is_near = -max_nbytes < address - input_address < max_nbytes  # saves the exact test in most calls
    if is_near and arrays_overlap(memory, input_memory):
        problem = "is the input itself" if address == input_address else "overlaps the input"
        raise ValueError(f"{name}: {problem}; pass an array of its own")
    return address, dtype


def arrays_overlap(a: Memory, b: Memory) -> bool:
    """Returns whether two arrays share memory."""
    a_address, a_numel, _, _, a_dtype = a
    b_address, b_numel, _, _, b_dtype = b
    return ranges_overlap(
        a_address, ELEMENT_NBYTES[a_dtype] * a_numel, b_address, ELEMENT_NBYTES[b_dtype] * b_numel
    )


def ranges_overlap(a: int, a_nbytes: int, b: int, b_nbytes: int) -> bool:
    """Returns whether the ranges of bytes at the addresses ``a`` and ``b`` intersect."""
    return a < b + b_nbytes and b < a + a_nbytes


def check_packets(packets: object) -> None:
    """Raises ValueError unless ``packets`` is a sequence of at least one `Packet`."""
    if isinstance(packets, Packet):
        raise ValueError("reduce: expected a list of at least one Packet, got a single one; pass [packet]")
    if not isinstance(packets, Sequence) or isinstance(packets, (str, bytes)):
        raise ValueError(
            f"reduce: expected a list of at least one Packet, got {type(packets).__name__}; "
            "pass list(...) of it"
        )
    if not packets:
        raise ValueError("reduce: expected a list of at least one Packet, got an empty one")
    for position, packet in enumerate(packets):
        if not isinstance(packet, Packet):
            raise ValueError(
                f"reduce: expected a list of at least one Packet, got {type(packet).__name__} at {position}; "
                "see Packet.from_bytes"
            )


def check_no_overlap(name: str, address: int, num_bytes: int, packets: Sequence[Packet]) -> None:
    """Raises ValueError if memory to be written overlaps a packet that is read."""
    for position, packet in enumerate(packets):
        if ranges_overlap(address, num_bytes, packet._address, packet._payload_nbytes):
            relation = "is" if address == packet._address else "lies in the memory of"
            replacement = "a packet" if name == "out" else "an array"
            raise ValueError(f"reduce: {name} {relation} packet {position}; pass {replacement} of its own")


def check_size_and_device(name: str, memory: Memory, numel: int, device: int) -> None:
    """Raises ValueError unless the array ``name`` has ``numel`` elements on ``device``."""
    _, actual_numel, actual_device, _, _ = memory
    if actual_numel != numel:
        raise ValueError(f"{name}: expected {numel} elements, got {actual_numel}")
    if actual_device != device:
        raise ValueError(
            f"{name}: expected {place_text(device)}, got {place_text(actual_device)}; move one of the two"
        )


def check_options(caller: str, seed: int, nonfinite: str) -> int:
    """Returns the seed as int. Raises ValueError for an invalid seed or ``nonfinite``."""
    if nonfinite != "raise" and nonfinite != "zero":
        raise ValueError(f"{caller}: expected nonfinite 'raise' or 'zero', got {nonfinite!r}")
    try:
        number = seed if type(seed) is int else index(seed)  # index accepts NumPy's integers
    except TypeError:
        number = -1
    if not 0 <= number < 1 << 64:
        raise ValueError(f"{caller}: expected an integer seed in [0, 2^64), got {seed!r}")
    return number


def to_finite_float(caller: str, name: str, value: Any) -> float:
    """Returns ``value`` as a float. Raises ValueError unless it is a number within the range of float32."""
    try:
        number = float("nan") if isinstance(value, (str, bytes)) else float(value)
    except (TypeError, ValueError, OverflowError):
        number = float("nan")
    if not abs(number) <= FLOAT32_MAX:
        raise ValueError(f"{caller}: expected a finite {name} of float32, got {value!r}")
    return number


def make_out_error(caller: str, out: object) -> ValueError:
    """Returns the error for an ``out`` that should be a `Packet`."""
    return ValueError(
        f"{caller}: out must be a Packet to reuse, got {type(out).__name__}; "
        "pass a Packet, or decode into an array"
    )
