"""CuPy arrays, and others with the CUDA array interface."""

from __future__ import annotations

from types import ModuleType
from typing import Any

import numpy as np

from dance.codecs.arrays.errors import check_cuda, make_layout_error, make_payload_error, make_read_only_error
from dance.codecs.arrays.kind import FLOAT32, NO_INDEX, Array, HostBytes, Kind, Memory, Stream, of_library
from dance.codecs.arrays.numpy import (
    NP_FLOAT32,
    NP_FLOAT64,
    UINT8,
    get_half_dtype_number,
    numpy_dtype,
    saturate,
)


class CupyKind(Kind):
    """CuPy arrays; with ``convert``, others of the CUDA array interface through CuPy views."""

    def __init__(self, cupy: ModuleType, convert: bool = False) -> None:
        self._cupy = cupy
        self._convert = convert

    def __reduce__(self) -> tuple[Any, ...]:
        # A module cannot be pickled, so `of_library` imports it by name and calls the constructor.
        return of_library, (CupyKind, "cupy", self._convert)

    def _view(self, x: Array) -> Array:
        if not self._convert:
            return x
        # On any other device than that of the memory, CuPy would make a copy.
        address, _ = x.__cuda_array_interface__["data"]
        device = self._cupy.cuda.runtime.pointerGetAttributes(address).device if address else None
        with self._cupy.cuda.Device(device):
            return self._cupy.asarray(x)

    def _writable_view(self, y: Array, label: str) -> Array:
        """Returns a view to be written to; ValueError for a read-only array, such as those of JAX."""
        if self._convert:
            _, is_read_only = y.__cuda_array_interface__["data"]  # CuPy's view loses the flag
            if is_read_only:
                raise make_read_only_error(label, y)
        return self._view(y)

    def read(self, x: Array, label: str) -> Memory:
        """Returns address, numel, device, owner and dtype of ``x``, or of a copy that kernels can read."""
        check_cuda(label)
        x = self._view(x)
        with x.device:
            if x.dtype == NP_FLOAT64:
                x = x.astype(NP_FLOAT32)
            dtype = FLOAT32 if x.dtype == NP_FLOAT32 else get_half_dtype_number(x.dtype, label)
            x = self._cupy.ascontiguousarray(x)
        return int(x.data.ptr), int(x.size), int(x.device.id), x, dtype

    def write(self, x: Array, label: str) -> Memory:
        """Like `read`, but raises ValueError where that would copy, and for a read-only array."""
        check_cuda(label)
        x = self._writable_view(x, label)
        dtype = FLOAT32 if x.dtype == NP_FLOAT32 else get_half_dtype_number(x.dtype, label)
        if not x.flags.c_contiguous:
            raise make_layout_error(label, x)
        return int(x.data.ptr), int(x.size), int(x.device.id), x, dtype

    def payload(self, payload: Array, label: str) -> Memory:
        """Returns the `Memory` of a payload; bytes have no dtype number, so that entry is 0."""
        check_cuda(label)
        payload = self._view(payload)
        if payload.dtype != UINT8 or not payload.flags.c_contiguous:
            raise make_payload_error(label, payload)
        return int(payload.data.ptr), int(payload.size), int(payload.device.id), payload, 0

    def may_reuse(self, payload: Array) -> bool:
        """Returns False for the memory of another library, which may be read-only."""
        return not isinstance(payload.data.mem, self._cupy.cuda.UnownedMemory)

    def new_payload(self, num_bytes: int, device: int) -> tuple[Array, int]:
        with self._cupy.cuda.Device(device):
            payload = self._cupy.empty(num_bytes, dtype=UINT8)
        return payload, int(payload.data.ptr)

    def new_output(self, shape: tuple[int, ...], device: int, dtype: int) -> Memory:
        with self._cupy.cuda.Device(device):
            out = self._cupy.empty(shape, dtype=numpy_dtype(dtype))
        return int(out.data.ptr), int(out.size), device, out, dtype

    def zeros(self, x: Array, dtype: int) -> Array:
        with self._view(x).device:
            return self._cupy.zeros(tuple(x.shape), dtype=numpy_dtype(dtype))

    def copy(self, x: Array) -> Array:
        x = self._view(x)
        with x.device:
            return self._cupy.array(x, order="C")

    def assign(self, y: Array, x: Array) -> None:
        y = self._writable_view(y, "state")
        with y.device:
            y[...] = self._view(x)

    def add(self, y: Array, x: Array) -> None:
        y = self._writable_view(y, "state")
        with y.device:
            y += self._view(x)
            saturate(self._cupy, y)

    def apply_momentum(
        self, residual: Array, velocity: Array, factor: float, x: Array
    ) -> tuple[Array, Array]:
        """Returns residual + factor * velocity and factor * velocity + x, both kept finite."""
        residual = self._view(residual)
        velocity = self._view(velocity)
        x = self._view(x)
        with residual.device:
            new_velocity = np.float32(factor) * velocity
            new_residual = residual + new_velocity
            x = x.astype(np.float32, copy=False)
            new_velocity += self._cupy.where(self._cupy.isfinite(x), x, np.float32(0.0))
            saturate(self._cupy, new_residual)
            saturate(self._cupy, new_velocity)
        return new_residual, new_velocity

    def clear(self, y: Array, indices: Array) -> None:
        y = self._writable_view(y, "velocity")
        with y.device:
            y.reshape(-1)[self._cupy.asarray(indices)] = 0.0

    def to_host(self, payload: Array) -> HostBytes:
        with payload.device:  # CuPy copies in the stream of the current device
            host: HostBytes = self._cupy.asnumpy(payload)
        return host

    def from_host(self, host: HostBytes, device: int) -> Array:
        with self._cupy.cuda.Device(device):
            return self._cupy.asarray(host)

    def stream(self, device: int) -> tuple[Stream, int]:
        stream = self._cupy.cuda.get_current_stream(device)
        return stream, int(stream.ptr)

    def follow(self, stream: Stream, earlier: Stream, payload: Array) -> None:
        """Makes ``stream`` wait for the stream ``earlier``, which writes ``payload``."""
        with payload.device:  # an event and the null stream belong to the current device
            # A CUDA graph may not wait for work outside of it.
            if stream != earlier and stream.is_capturing() == earlier.is_capturing():
                stream.wait_event(earlier.record())  # no record_stream: the caller keeps the payload alive

    def list_flags(self, flags: Array) -> list[int]:
        with flags.device:
            return super().list_flags(flags)

    def new_flags(self, device: int) -> tuple[Array, int]:
        """Returns the two integers in which a kernel reports its result, and their address."""
        with self._cupy.cuda.Device(device):
            flags = self._cupy.full((2,), NO_INDEX, dtype=np.int64)
        return flags, int(flags.data.ptr)
