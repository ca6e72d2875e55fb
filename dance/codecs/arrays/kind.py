"""`Kind`, the base class of adapters for array libraries.

An adapter gives the compiled core the addresses of a library's arrays. It also allocates payloads, and does
the little arithmetic that error feedback needs outside the core.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any, Protocol

import numpy as np

CPU = -1  # as a device; a CUDA device is its ordinal

# An array of any supported library. They have no common base class, and all but NumPy are optional.
type Array = Any
type Stream = Any  # a CUDA stream of torch or CuPy
type HostBytes = "np.ndarray[Any, np.dtype[np.uint8]]"

# A plain tuple, because the core builds it in every call. Its fields:
# address, number of elements, device, the object that owns the memory (keep it alive during the call), and
# the position of the dtype in `DTYPES` (0 for payloads)
type Memory = "tuple[int, int, int, Any, int]"

FLOAT32, FLOAT16, BFLOAT16 = range(3)  # positions in dance.codecs.base.DTYPES
# The largest finite number of each dtype; its conversion from a Python float is exact.
LARGEST = (float(np.finfo(np.float32).max), 65504.0, float.fromhex("0x1.fep127"))
# A CPU payload of at least this many bytes is an array of the input's library. A smaller one is a NumPy array
# until the user accesses it, because torch takes 1 us longer to allocate.
SMALL_PAYLOAD = 1 << 16
NO_INDEX = 2**63 - 1  # the initial value of the index that kernels report
ALL_FINITE = -1  # on the host, the index of the first non-finite element if there is none
_COUNT_MASK = 0xFFFFFFFF  # a kernel writes its number of values into the low 32 bits of a flag


class Kind(Protocol):
    """Base class of adapters for an array library; dtypes are positions in `DTYPES`.

    ``label`` names the function or argument in error messages.
    """

    def read(self, x: Array, label: str) -> Memory:
        """Returns the memory of an input, or of a copy if it is not contiguous or is float64."""

    def write(self, x: Array, label: str) -> Memory:
        """Returns the memory of an array to update in place; ValueError if not contiguous and writable."""

    def payload(self, payload: Array, label: str) -> Memory:
        """Returns the memory of a contiguous uint8 array."""

    def may_reuse(self, payload: Array) -> bool:
        """Returns whether a payload on a GPU can hold another packet; False if it may be read-only."""
        return True

    def new_payload(self, num_bytes: int, device: int) -> tuple[Array, int]:
        """Returns a new uint8 array and its address; on the CPU it may be a NumPy array."""

    def to_library(self, payload: Array) -> Array:
        """Returns a payload as an array of this library, in the same memory."""
        return payload

    def slice(self, payload: Array, num_bytes: int) -> Array:
        """Returns a view of the first bytes of a payload."""
        return payload[:num_bytes]

    def new_output(self, shape: tuple[int, ...], device: int, dtype: int) -> Memory:
        """Returns the memory of a new array."""

    def zeros(self, x: Array, dtype: int) -> Array:
        """Returns zeros of the shape and device of ``x``."""

    def copy(self, x: Array) -> Array:
        """Returns a copy of ``x`` on the same device."""

    def assign(self, y: Array, x: Array) -> None:
        """Does y = x in place, without allocating; both have one shape and dtype."""

    def add(self, y: Array, x: Array) -> None:
        """Does y += x in place, for finite x and y; y saturates at its largest finite value."""

    def apply_momentum(
        self, residual: Array, velocity: Array, factor: float, x: Array
    ) -> tuple[Array, Array]:
        """Returns residual + factor * velocity and factor * velocity + x as new arrays, which saturate.

        Residual and velocity are finite float32 arrays; non-finite elements of x count as 0.
        """

    def clear(self, y: Array, indices: Array) -> None:
        """Sets the elements at ``indices`` (NumPy int64) of the flattened array to 0, in place."""

    def result(self, owner: Array) -> Array:
        """Returns the array for the user, from the owner that `new_output` returned."""
        return owner

    def to_host(self, payload: Array) -> HostBytes:
        """Returns a payload as a NumPy array; from a GPU it is copied on the current stream, and waits."""

    def from_host(self, host: HostBytes, device: int) -> Array:
        """Returns a payload of these bytes on ``device``, or on the CPU if this machine has no such GPU."""

    def stream(self, device: int) -> tuple[Stream, int]:
        """Returns the current stream of a CUDA device, an object with ``synchronize()``, and its address."""
        raise AssertionError("only CUDA devices have streams")

    def follow(self, stream: Stream, earlier: Stream, payload: Array) -> None:
        """Makes ``stream`` wait for the work on the stream ``earlier`` before it reads ``payload``."""
        raise AssertionError("only CUDA devices have streams")

    def new_flags(self, device: int) -> tuple[Array, int]:
        """Returns a new device array of two int64 with the value `NO_INDEX`, and its address.

        An encoding kernel reports its results in them; see `read_flags`.
        """
        raise AssertionError("only CUDA encodes leave flags")

    def list_flags(self, flags: Array) -> list[int]:
        """Copies the flags of a kernel to the host, in the current stream of their device."""
        numbers: list[int] = flags.tolist()
        return numbers

    def read_flags(self, flags: Array) -> tuple[int, int]:
        """Returns the first non-finite index or -1, and the number of values, from the flags of a kernel.

        Reads on the current stream, and waits for it.
        """
        first_nonfinite, count = self.list_flags(flags)
        if first_nonfinite == NO_INDEX:
            first_nonfinite = ALL_FINITE
        return first_nonfinite, count & _COUNT_MASK


def of_library(kind: Callable[..., Kind], name: str, *options: Any) -> Kind:
    """Returns the `Kind` of a library by name, for unpickling, because modules cannot be pickled."""
    return kind(import_module(name), *options)
