"""CPU arrays of any library with DLPack.

Each method views its arguments as NumPy arrays, and leaves the work to NumPy's adapter. NumPy has no
bfloat16, so such a view has the placeholder dtype `BITS`.
"""

from __future__ import annotations

import contextlib

import numpy as np

from dance.codecs.arrays.bfloat16 import BITS, as_bfloat16, bits_of, to_float32
from dance.codecs.arrays.errors import check_cuda, make_device_error, make_dtype_error
from dance.codecs.arrays.kind import BFLOAT16, CPU, Array, Memory
from dance.codecs.arrays.numpy import NumpyKind, numpy_dtype

_READABLE_DTYPES = ("float16", "float32", "float64", "bfloat16")
# Device types in dlpack.h.
_DL_CPU = 1
_DL_CUDA = 2
_DL_CUDA_HOST = 3


class DlpackKind(NumpyKind):
    """CPU arrays with DLPack, used as NumPy views and returned as arrays of their own library."""

    def __init__(self, namespace: object) -> None:
        self._from_dlpack = getattr(namespace, "from_dlpack", None)

    def _view(self, x: Array, label: str) -> Array:
        """Returns the memory of ``x`` as a NumPy array; bfloat16 has the dtype `BITS`."""
        if isinstance(x, np.ndarray):  # a state that `zeros` made
            return x
        device_code, _ = x.__dlpack_device__()
        device_type = int(device_code)
        if device_type == _DL_CUDA:
            check_cuda(label)  # raises a more specific error if CUDA is unavailable
        if device_type not in (_DL_CPU, _DL_CUDA_HOST):
            raise make_device_error(label, f"of DLPack type {device_type}")
        try:
            return np.from_dlpack(x)
        except (RuntimeError, BufferError) as error:
            with contextlib.suppress(RuntimeError, BufferError):
                return bits_of(x)  # succeeds only for bfloat16
            dtype = str(getattr(x, "dtype", "another dtype"))
            _, _, dtype_name = dtype.rpartition(".")
            if dtype_name in _READABLE_DTYPES:
                raise ValueError(
                    f"{label}: {type(x).__name__} does not hand out its memory: {error}"
                ) from None
            raise make_dtype_error(label, dtype) from None

    def read(self, x: Array, label: str) -> Memory:
        return super().read(self._view(x, label), label)

    def write(self, x: Array, label: str) -> Memory:
        return super().write(self._view(x, label), label)

    def payload(self, payload: Array, label: str) -> Memory:
        return super().payload(self._view(payload, label), label)

    def new_output(self, shape: tuple[int, ...], device: int, dtype: int) -> Memory:
        if dtype != BFLOAT16 or self._from_dlpack is None:
            return super().new_output(shape, device, dtype)
        out = np.empty(shape, BITS)
        return super().write(out, "out")

    def zeros(self, x: Array, dtype: int) -> Array:
        """Returns writable zeros of the shape of ``x``, in its library if that has writable arrays."""
        view = self._view(x, "zeros")
        _, _, _, out, _ = self.new_output(view.shape, CPU, dtype)
        out[...] = 0
        zeros = self.result(out)
        if self._view(zeros, "zeros").flags.writeable:
            return zeros
        return super().zeros(view, dtype)  # for libraries with immutable arrays, such as JAX

    def copy(self, x: Array) -> Array:
        return self.result(np.array(self._view(x, "copy")))

    def assign(self, y: Array, x: Array) -> None:
        super().assign(self._view(y, "state"), self._view(x, "state"))

    def add(self, y: Array, x: Array) -> None:
        y = self._view(y, "state")
        x = self._view(x, "state")
        if y.dtype == BITS:
            y = y.view(numpy_dtype(BFLOAT16))
        super().add(y, to_float32(x) if x.dtype == BITS else x)

    def apply_momentum(
        self, residual: Array, velocity: Array, factor: float, x: Array
    ) -> tuple[Array, Array]:
        residual = self._view(residual, "residual")
        velocity = self._view(velocity, "velocity")
        x = self._view(x, "input")
        return super().apply_momentum(residual, velocity, factor, to_float32(x) if x.dtype == BITS else x)

    def clear(self, y: Array, indices: Array) -> None:
        super().clear(self._view(y, "velocity"), indices)

    def result(self, owner: Array) -> Array:
        """Returns the NumPy array ``owner`` as an array of this library, if that can import it."""
        if self._from_dlpack is None:
            return owner
        return self._from_dlpack(as_bfloat16(owner) if owner.dtype == BITS else owner)
