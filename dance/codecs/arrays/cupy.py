"""CuPy arrays, and others with the CUDA array interface."""

from __future__ import annotations

from typing import Any

import numpy as np

from dance.codecs.arrays.errors import check_cuda, refused_layout, refused_payload, refused_read_only
from dance.codecs.arrays.kind import FLOAT32, NO_INDEX, Kind, Memory, of_library
from dance.codecs.arrays.numpy import NP_FLOAT32, NP_FLOAT64, UINT8, number_of, numpy_dtype, saturate


class CupyKind(Kind):
    """CuPy arrays; with ``convert``, others of the CUDA array interface through CuPy views."""

    def __init__(self, cupy: Any, convert: bool = False) -> None:
        self._cupy = cupy
        self._convert = convert

    def __reduce__(self) -> tuple[Any, ...]:
        return of_library, (CupyKind, "cupy", self._convert)

    def _view(self, x: Any) -> Any:
        return self._cupy.asarray(x) if self._convert else x

    def _target(self, y: Any, who: str) -> Any:
        """Returns a view to be written to; ValueError for a read-only array, such as those of JAX."""
        if self._convert and y.__cuda_array_interface__["data"][1]:  # CuPy's view loses the flag
            raise refused_read_only(who, y)
        return self._view(y)

    def read(self, x: Any, who: str) -> Memory:
        check_cuda(who)
        x = self._view(x)
        with x.device:
            if x.dtype == NP_FLOAT64:
                x = x.astype(NP_FLOAT32)
            dtype = FLOAT32 if x.dtype == NP_FLOAT32 else number_of(x.dtype, who)
            x = self._cupy.ascontiguousarray(x)
        return int(x.data.ptr), int(x.size), int(x.device.id), x, dtype

    def write(self, x: Any, who: str) -> Memory:
        check_cuda(who)
        x = self._target(x, who)
        dtype = FLOAT32 if x.dtype == NP_FLOAT32 else number_of(x.dtype, who)
        if not x.flags.c_contiguous:
            raise refused_layout(who, x)
        return int(x.data.ptr), int(x.size), int(x.device.id), x, dtype

    def payload(self, payload: Any, who: str) -> Memory:
        check_cuda(who)
        payload = self._view(payload)
        if payload.dtype != UINT8 or not payload.flags.c_contiguous:
            raise refused_payload(who, payload)
        return int(payload.data.ptr), int(payload.size), int(payload.device.id), payload, 0

    def may_reuse(self, payload: Any) -> bool:
        return not isinstance(payload.data.mem, self._cupy.cuda.UnownedMemory)

    def new_payload(self, num_bytes: int, device: int) -> tuple[Any, int]:
        with self._cupy.cuda.Device(device):
            payload = self._cupy.empty(num_bytes, dtype=UINT8)
        return payload, int(payload.data.ptr)

    def new_output(self, shape: tuple[int, ...], device: int, dtype: int) -> Memory:
        with self._cupy.cuda.Device(device):
            out = self._cupy.empty(shape, dtype=numpy_dtype(dtype))
        return int(out.data.ptr), int(out.size), device, out, dtype

    def zeros(self, x: Any, dtype: int | None = None) -> Any:
        number = self.read(x, "zeros")[4] if dtype is None else dtype
        with self._view(x).device:
            return self._cupy.zeros(tuple(x.shape), dtype=numpy_dtype(number))

    def copy(self, x: Any) -> Any:
        x = self._view(x)
        with x.device:
            return self._cupy.array(x, order="C")

    def assign(self, y: Any, x: Any) -> None:
        y = self._target(y, "state")
        with y.device:
            y[...] = self._view(x)

    def add(self, y: Any, x: Any) -> None:
        y = self._target(y, "state")
        with y.device:
            y += self._view(x)
            saturate(self._cupy, y)

    def corrected(self, residual: Any, velocity: Any, factor: float, x: Any) -> tuple[Any, Any]:
        residual, velocity, x = self._view(residual), self._view(velocity), self._view(x)
        with residual.device:
            moved = np.float32(factor) * velocity
            state = residual + moved
            x = x.astype(np.float32, copy=False)
            moved += self._cupy.where(self._cupy.isfinite(x), x, np.float32(0.0))
            saturate(self._cupy, state)
            saturate(self._cupy, moved)
        return state, moved

    def clear(self, y: Any, indices: Any) -> None:
        y = self._target(y, "velocity")
        with y.device:
            y.reshape(-1)[self._cupy.asarray(indices)] = 0.0

    def to_host(self, payload: Any) -> np.ndarray[Any, np.dtype[np.uint8]]:
        host: np.ndarray[Any, np.dtype[np.uint8]] = self._cupy.asnumpy(payload)
        return host

    def from_host(self, host: np.ndarray[Any, np.dtype[np.uint8]], device: int) -> Any:
        with self._cupy.cuda.Device(device):
            return self._cupy.asarray(host)

    def stream(self, device: int) -> tuple[Any, int]:
        stream = self._cupy.cuda.get_current_stream(device)
        return stream, int(stream.ptr)

    def follow(self, stream: Any, earlier: Any, payload: Any) -> None:
        # A CUDA graph may not wait for work outside of it.
        if stream != earlier and stream.is_capturing() == earlier.is_capturing():
            stream.wait_event(earlier.record())  # no record_stream: the caller keeps the payload alive

    def new_flags(self, device: int) -> tuple[Any, int]:
        with self._cupy.cuda.Device(device):
            flags = self._cupy.full((2,), NO_INDEX, dtype=np.int64)
        return flags, int(flags.data.ptr)
