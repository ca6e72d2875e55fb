"""bfloat16 arrays through DLPack. NumPy has no bfloat16, so it gets them as uint16.

Every export by DLPack creates a new description of the array in a capsule. Only the dtype in it is changed:
to uint16 on the way to NumPy, to bfloat16 on the way back.
"""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np

from dance.codecs.arrays.kind import Array

# The dtype of bfloat16 arrays in NumPy without ml_dtypes; arithmetic with it is an error.
BITS = np.dtype([("bfloat16", np.uint16)])

_UINT = 1  # kDLUInt
_BFLOAT = 4  # kDLBfloat
# Offset of the dtype in the struct of a capsule, by the capsule's name (dlpack.h, 64-bit machines): after
# address, device and number of dimensions, in the newer struct also after version, owner and flags.
_DTYPE_OFFSETS = {b"dltensor": 20, b"dltensor_versioned": 52}

_capsule_name = ctypes.pythonapi.PyCapsule_GetName
_capsule_name.restype = ctypes.c_char_p
_capsule_name.argtypes = [ctypes.py_object]
_capsule_address = ctypes.pythonapi.PyCapsule_GetPointer
_capsule_address.restype = ctypes.c_void_p
_capsule_address.argtypes = [ctypes.py_object, ctypes.c_char_p]


class _DlpackDtype(ctypes.Structure):
    """DLDataType."""

    _fields_ = [("code", ctypes.c_uint8), ("bits", ctypes.c_uint8), ("lanes", ctypes.c_uint16)]


class _RetypedArray:
    """A view of an array of 16-bit elements that exports them under another type code of DLPack."""

    def __init__(self, array: Array, source_code: int, target_code: int) -> None:
        self._array = array
        self._source_code = source_code
        self._target_code = target_code

    def __dlpack_device__(self) -> object:
        return self._array.__dlpack_device__()

    def __dlpack__(self, **options: object) -> Any:
        capsule = self._array.__dlpack__(**options)
        name = _capsule_name(capsule)
        offset = _DTYPE_OFFSETS.get(name)
        if offset is None:
            raise BufferError(f"a capsule called {name!r} is not one of DLPack")
        dtype = _DlpackDtype.from_address(_capsule_address(capsule, name) + offset)
        if (dtype.code, dtype.bits, dtype.lanes) != (self._source_code, 16, 1):
            raise BufferError(f"its elements have type {dtype.code} of DLPack and {dtype.bits} bits")
        dtype.code = self._target_code
        return capsule


def bits_of(x: Array) -> Array:
    """Returns a NumPy view of `BITS` of the DLPack array ``x``; BufferError if it is not bfloat16."""
    return np.from_dlpack(_RetypedArray(x, _BFLOAT, _UINT)).view(BITS)


def as_bfloat16(bits: Array) -> Array:
    """Returns an array of `BITS` as a bfloat16 array for DLPack."""
    return _RetypedArray(bits.view(np.uint16), _UINT, _BFLOAT)


def to_float32(bits: Array) -> Array:
    """Returns an array of `BITS` as float32, exactly."""
    wide: Array = bits.view(np.uint16).astype(np.uint32) << np.uint32(16)
    return wide.view(np.float32)
