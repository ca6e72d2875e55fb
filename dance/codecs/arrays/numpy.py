"""NumPy arrays; bfloat16 is that of ml_dtypes, which is imported only to create such arrays."""

from __future__ import annotations

from types import ModuleType
from typing import Any

import numpy as np

from dance.codecs import _native
from dance.codecs.arrays.bfloat16 import BITS
from dance.codecs.arrays.errors import make_dtype_error, make_layout_error, make_payload_error
from dance.codecs.arrays.kind import BFLOAT16, CPU, FLOAT16, FLOAT32, LARGEST, Array, HostBytes, Kind, Memory
from dance.errors import UnavailableError

NP_FLOAT32 = np.dtype(np.float32)
NP_FLOAT16 = np.dtype(np.float16)
NP_FLOAT64 = np.dtype(np.float64)
UINT8 = np.dtype(np.uint8)
_address = _native.address


def _round_to_float32(x: Array) -> Array:
    with np.errstate(over="ignore"):  # the encoder reports or zeroes the resulting infinities
        return x.astype(NP_FLOAT32)


def get_half_dtype_number(dtype: np.dtype[Any], label: str) -> int:
    """Returns the core's number for a 16-bit dtype of NumPy or CuPy; ValueError for other dtypes."""
    if dtype == NP_FLOAT16:
        return FLOAT16
    if dtype.name == "bfloat16" and dtype.itemsize == 2 and dtype.isnative:  # that of ml_dtypes
        return BFLOAT16
    if dtype == BITS:  # dance's stand-in for bfloat16, which needs no ml_dtypes
        return BFLOAT16
    raise make_dtype_error(label, dtype)


def saturate(numpy: ModuleType, y: Array) -> None:
    """Clips y to the finite range of its dtype, in place; ``numpy`` is NumPy or CuPy."""
    dtype = FLOAT32 if y.dtype == NP_FLOAT32 else get_half_dtype_number(y.dtype, "state")
    largest = LARGEST[dtype]
    numpy.clip(y, -largest, largest, out=y)


def numpy_dtype(dtype: int) -> np.dtype[Any]:
    """Returns the dtype that has this number in the core; UnavailableError for bfloat16 without ml_dtypes."""
    if dtype != BFLOAT16:
        return NP_FLOAT16 if dtype == FLOAT16 else NP_FLOAT32
    try:
        import ml_dtypes  # type: ignore[import-not-found,unused-ignore]
    except ImportError:
        raise UnavailableError(
            "a NumPy array of bfloat16 needs ml_dtypes: pip install ml_dtypes, "
            "or pass an array of float32 as out"
        ) from None
    bfloat16: np.dtype[Any] = np.dtype(ml_dtypes.bfloat16)
    return bfloat16


class NumpyKind(Kind):
    """NumPy arrays."""

    def read(self, x: Array, label: str) -> Memory:
        """Returns address, numel, device, owner and dtype of ``x``, or of a copy that kernels can read."""
        if x.dtype is NP_FLOAT32:
            memory = _native.readable_floats(x)  # None unless it can be used as it is
            if memory is not None:
                return memory
        dtype = FLOAT32
        if x.dtype != NP_FLOAT32:
            if x.dtype == NP_FLOAT64:
                x = _round_to_float32(x)
            else:
                dtype = get_half_dtype_number(x.dtype, label)
        flags = x.flags
        if not (flags.c_contiguous and flags.aligned):
            x = np.array(x, order="C")
        return _address(x), x.size, CPU, x, dtype

    def write(self, x: Array, label: str) -> Memory:
        """Like `read`, but raises ValueError where that would copy, and for a read-only array."""
        if x.dtype is NP_FLOAT32:
            memory = _native.writable_floats(x)  # None unless it can be used as it is
            if memory is not None:
                return memory
        dtype = FLOAT32
        if x.dtype != NP_FLOAT32:
            dtype = get_half_dtype_number(x.dtype, label)
        if not x.flags.carray:  # contiguous, aligned and writable
            raise make_layout_error(label, x)
        return _address(x), x.size, CPU, x, dtype

    def payload(self, payload: Array, label: str) -> Memory:
        if payload.dtype != UINT8 or not payload.flags.c_contiguous:
            raise make_payload_error(label, payload)
        return _address(payload), payload.size, CPU, payload, 0  # bytes have no dtype number

    def new_payload(self, num_bytes: int, device: int) -> tuple[Array, int]:
        """Returns a new uint8 array and its address."""
        return _native.new_bytes(num_bytes)

    def new_output(self, shape: tuple[int, ...], device: int, dtype: int) -> Memory:
        out = np.empty(shape, numpy_dtype(dtype))
        return _address(out), out.size, CPU, out, dtype

    def zeros(self, x: Array, dtype: int) -> Array:
        return np.zeros(x.shape, numpy_dtype(dtype))

    def copy(self, x: Array) -> Array:
        return np.array(x, order="C")

    def assign(self, y: Array, x: Array) -> None:
        y[...] = x

    def add(self, y: Array, x: Array) -> None:
        with np.errstate(over="ignore"):
            y += x
        saturate(np, y)

    def apply_momentum(
        self, residual: Array, velocity: Array, factor: float, x: Array
    ) -> tuple[Array, Array]:
        """Returns residual + factor * velocity and factor * velocity + x, both kept finite."""
        # Without out=, arrays of no dimensions would become scalars.
        new_residual = np.empty_like(residual)
        new_velocity = np.empty_like(velocity)
        with np.errstate(over="ignore"):
            np.multiply(velocity, np.float32(factor), out=new_velocity)
            np.add(residual, new_velocity, out=new_residual)
            x = x.astype(np.float32, copy=False)
            new_velocity += np.where(np.isfinite(x), x, np.float32(0.0))
        saturate(np, new_residual)
        saturate(np, new_velocity)
        return new_residual, new_velocity

    def clear(self, y: Array, indices: Array) -> None:
        y.reshape(-1)[indices] = 0.0

    def to_host(self, payload: Array) -> HostBytes:
        host: HostBytes = payload
        return host

    def from_host(self, host: HostBytes, device: int) -> Array:
        return host
