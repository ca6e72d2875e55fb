"""The gossip update of CHOCO-SGD, in one pass of the compiled core.

Reading the cache `KINDS` directly saves a call.
"""

from __future__ import annotations

from dance.codecs import _native
from dance.codecs.arrays import CPU, KINDS, Array, Memory, kind_of
from dance.codecs.checks import (
    arrays_overlap,
    check_size_and_device,
    to_finite_float,
)


def mix(x: Array, neighbour_sum: Array, reference: Array, step_size: float) -> None:
    """Computes ``x += step_size * (neighbour_sum - reference)`` (CHOCO-SGD, Koloskova et al. 2019).

    Args:
        x: A contiguous float32, float16 or bfloat16 array, updated in place.
        neighbour_sum: An array with the dtype, size and device of ``x``; copied if it is not contiguous.
        reference: Another such array.
        step_size: The gossip step size.

    Raises:
        ValueError: The dtypes differ, or an input overlaps ``x``.

    Example:
        >>> dance.mix(torch.randn(8), torch.ones(8), torch.zeros(8), 0.5)
    """
    step_size = to_finite_float("mix", "step_size", step_size)
    kind = KINDS.get(type(x)) or kind_of(x, "x")
    x_memory = kind.write(x, "x")
    address, numel, device, _, dtype = x_memory
    # The owners keep copies of arrays that were not contiguous alive.
    sum_address, _sum_owner = _read_operand("neighbour_sum", neighbour_sum, x_memory)
    reference_address, _reference_owner = _read_operand("reference", reference, x_memory)
    stream_address = 0
    if device != CPU:
        _, stream_address = kind.stream(device)
    elif numel >= _native.PARALLEL_NUMEL:
        _native.sync_threads_with_torch(numel)
    _native.mix(address, sum_address, reference_address, dtype, step_size, numel, device, stream_address)


def _read_operand(name: str, array: Array, x_memory: Memory) -> tuple[int, object]:
    """Returns the address and the owner of an input of `mix`; ValueError if it does not suit ``x``."""
    x_address, numel, device, _, x_dtype = x_memory
    kind = KINDS.get(type(array)) or kind_of(array, name)
    memory = kind.read(array, name)
    address, _, _, owner, dtype = memory
    check_size_and_device(name, memory, numel, device)
    if dtype != x_dtype:
        raise ValueError(f"{name}: expected the dtype of x; cast one of the two")
    if address != x_address and arrays_overlap(memory, x_memory):  # x itself is a valid input
        raise ValueError(f"{name}: overlaps x; pass an array of its own")
    return address, owner
