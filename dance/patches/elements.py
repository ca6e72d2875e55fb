"""The dtypes of patches, and `View`, which gives torch and NumPy tensors one interface.

The core takes tensors by address. This package works without PyTorch, so it looks torch up in ``sys.modules``
instead of importing it.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

type Tensor = Any  # of PyTorch or NumPy, which have no common type
type ByteArray = NDArray[np.uint8]

PIECE = 1 << 24  # elements per piece; each has its own checksum, and streaming holds one at a time
# Without storage, `data_ptr` is only an offset. Addresses from here on skip the slower check for that.
_MIN_TRUSTED_ADDRESS = 1 << 40


class WordFormat(NamedTuple):
    """How the core divides the elements of a dtype into words."""

    word_nbytes: int
    exponent_bits: int
    words_per_element: int


DTYPES = {
    "bfloat16": WordFormat(2, 8, 1),
    "float16": WordFormat(2, 5, 1),
    "float32": WordFormat(4, 8, 1),
    "float64": WordFormat(4, 0, 2),
    "complex64": WordFormat(4, 8, 2),
    "complex128": WordFormat(4, 0, 4),
    **dict.fromkeys(("float8_e4m3fn", "float8_e4m3fnuz"), WordFormat(1, 4, 1)),
    **dict.fromkeys(("float8_e5m2", "float8_e5m2fnuz"), WordFormat(1, 5, 1)),
    **dict.fromkeys(("bool", "int8", "uint8", "float8_e8m0fnu", "float4_e2m1fn_x2"), WordFormat(1, 0, 1)),
    **dict.fromkeys(("int16", "uint16"), WordFormat(2, 0, 1)),
    **dict.fromkeys(("int32", "uint32"), WordFormat(4, 0, 1)),
    **dict.fromkeys(("int64", "uint64"), WordFormat(4, 0, 2)),
}
_NAME_CACHE: dict[object, str] = {}  # by torch or NumPy dtype


def itemsize(dtype: str) -> int:
    """Returns the bytes of an element of one of `DTYPES`; ValueError for another name."""
    if dtype not in DTYPES:
        raise ValueError(f"patches: unknown dtype {dtype!r}; view it as one of {', '.join(DTYPES)}")
    return DTYPES[dtype].word_nbytes * DTYPES[dtype].words_per_element


class MemoryRange(NamedTuple):
    """The addresses that a tensor spans, and how it reads them. Tied tensors have equal ranges."""

    device: str
    start: int
    stop: int
    strides: tuple[int, ...] = ()  # in bytes; empty for a contiguous tensor in CPU memory
    lazy_flags: tuple[bool, ...] = ()  # torch's `is_neg` and `is_conj`


class View:
    """Wraps a torch or NumPy tensor without copying it. ``name`` is used in errors.

    ``dtype`` is a key of `DTYPES`. ``address`` is 0 unless the core can use the tensor in place: it must be
    contiguous, aligned and in CPU memory.
    """

    __slots__ = ("address", "dtype", "is_torch", "nbytes", "numel", "shape", "tensor")

    def __init__(self, name: str, tensor: Tensor) -> None:
        if type(name) is not str:
            raise ValueError(f"patches: expected names that are strings, got {name!r}")
        torch = sys.modules.get("torch")
        self.tensor = tensor
        self.is_torch = torch is not None and isinstance(tensor, torch.Tensor)
        self.address = _get_torch_address(name, tensor) if self.is_torch else _get_numpy_address(name, tensor)
        dtype = tensor.dtype
        if dtype not in _NAME_CACHE:
            _NAME_CACHE[dtype] = _find_dtype_name(name, dtype)
        self.dtype = _NAME_CACHE[dtype]
        self.shape: tuple[int, ...] = tuple(tensor.shape)
        self.numel = math.prod(self.shape)
        word_format = DTYPES[self.dtype]
        self.nbytes = self.numel * word_format.words_per_element * word_format.word_nbytes
        if self.address % word_format.word_nbytes:
            self.address = 0

    @staticmethod
    def allocate(dtype: str, shape: tuple[int, ...], is_torch: bool) -> View:
        """Returns the view of a new, uninitialized tensor on the CPU."""
        if not is_torch:
            return View("", np.empty(shape, _to_numpy_dtype(dtype)))
        torch = sys.modules["torch"]
        if not hasattr(torch, dtype):
            raise ValueError(f"patches: torch {torch.__version__} has no {dtype}; upgrade it")
        return View("", torch.empty(shape, dtype=getattr(torch, dtype), device="cpu"))

    def to_host(self) -> View:
        """Returns this view if the core can read it, else that of a contiguous copy."""
        if self.address or self.numel == 0:
            return self
        return self.copy_to_host()

    def copy_to_host(self) -> View:
        """Returns the view of a contiguous copy in CPU memory."""
        if not self.is_torch:
            return View("", np.array(self.tensor, order="C"))
        copy = self.allocate(self.dtype, self.shape, self.is_torch)
        copy.tensor.copy_(self.tensor.detach())
        return copy

    def to_device_of(self, other: View | None) -> Tensor:
        """Returns the tensor, moved to the device of ``other`` if both are torch tensors."""
        if other is not None and other.is_torch and self.is_torch:
            return self.tensor.to(other.tensor.device)
        return self.tensor

    def assign(self, source: View) -> None:
        """Overwrites the tensor with the values of ``source``, which has the same dtype."""
        if self.is_torch:
            with sys.modules["torch"].inference_mode():
                self.tensor.detach().copy_(source.tensor)
        else:  # NumPy may have two dtypes for one name; see `_to_numpy_dtype`
            self.tensor[...] = source.tensor.view(self.tensor.dtype)

    def as_bytes(self) -> ByteArray:
        """Returns the tensor's memory as a flat array. Call `to_host` first."""
        if self.numel == 0:
            return np.empty(0, np.uint8)
        if self.is_torch:
            flat_tensor = self.tensor.detach().as_strided((self.numel,), (1,))
            data: ByteArray = flat_tensor.view(sys.modules["torch"].uint8).numpy()
            return data
        return np.asarray(self.tensor).reshape(-1).view(np.uint8)

    def is_writable(self) -> bool:
        """Returns False for read-only arrays, and for expanded ones, whose elements share memory."""
        if not self.is_torch and not self.tensor.flags.writeable:
            return False
        if self.address:
            return True
        dims = zip(self._get_byte_strides(), self.shape, strict=True)
        return not any(stride == 0 and size > 1 for stride, size in dims)

    def locate(self) -> MemoryRange:
        """Returns the memory that the tensor occupies."""
        if self.address:
            return MemoryRange("cpu", self.address, self.address + self.nbytes)
        tensor = self.tensor
        if self.is_torch:
            start = tensor.data_ptr()
        elif tensor.ndim:
            start = np.asarray(tensor).ctypes.data
        else:
            start = id(tensor)  # a NumPy scalar has no stable address
        stop = start + itemsize(self.dtype)
        strides = self._get_byte_strides()
        for stride, size in zip(strides, self.shape, strict=True):
            extent = stride * (size - 1)
            if extent < 0:
                start += extent
            else:
                stop += extent
        if self.is_torch:
            return MemoryRange(str(tensor.device), start, stop, strides, (tensor.is_neg(), tensor.is_conj()))
        return MemoryRange("cpu", start, stop, strides)

    def _get_byte_strides(self) -> tuple[int, ...]:
        if self.is_torch:
            return tuple(stride * self.tensor.element_size() for stride in self.tensor.stride())
        return tuple(self.tensor.strides)


def make_views(tensors: Mapping[str, Tensor], names: Container[str] | None = None) -> dict[str, View]:
    """Returns a view of each tensor, or only of those in ``names``."""
    if not isinstance(tensors, Mapping):
        raise ValueError(
            f"patches: expected a mapping such as model.state_dict(), got {type(tensors).__name__}"
        )
    return {name: View(name, tensor) for name, tensor in tensors.items() if names is None or name in names}


def _get_torch_address(name: str, tensor: Tensor) -> int:
    """Returns the address of a contiguous CPU tensor, else 0. Raises ValueError unless it has dense data."""
    if hasattr(tensor, "to_local"):
        raise ValueError(f"patches: {name} is a DTensor; pass its to_local() or its full_tensor()")
    if tensor.layout is not sys.modules["torch"].strided or tensor.is_meta:
        raise ValueError(f"patches: {name} is sparse or has no data; pass a dense tensor")
    address = 0
    if tensor.is_cpu and tensor.is_contiguous() and not tensor.is_neg() and not tensor.is_conj():
        address = tensor.data_ptr()
    if address < _MIN_TRUSTED_ADDRESS and tensor.numel() and not tensor.untyped_storage().data_ptr():
        raise ValueError(f"patches: {name} has no memory of its own; gather or unwrap it first")
    return address


def _get_numpy_address(name: str, array: object) -> int:
    """Returns the address of a contiguous array; 0 for other arrays and for scalars."""
    if not isinstance(array, (np.ndarray, np.generic)):
        raise ValueError(f"patches: {name} is a {type(array).__name__}; expected a torch or NumPy tensor")
    if isinstance(array, np.ndarray) and array.flags.c_contiguous:
        return array.ctypes.data
    return 0


def _find_dtype_name(tensor_name: str, dtype: object) -> str:
    """Returns the key in `DTYPES` of a torch or NumPy dtype, or of a result of `_to_numpy_dtype`."""
    if isinstance(dtype, np.dtype) and dtype.isnative and dtype.names and len(dtype.names) == 1:
        field_name = dtype.names[0]
        if field_name in DTYPES and itemsize(field_name) == dtype.itemsize:
            return field_name
    name = str(dtype).removeprefix("torch.")
    if name not in DTYPES:
        raise ValueError(
            f"patches: {tensor_name} has dtype {name}; convert or view it as one of {', '.join(DTYPES)}"
        )
    return name


def _to_numpy_dtype(name: str) -> np.dtype[Any]:
    """Returns the dtype of NumPy or ml_dtypes, or else a structured one with an integer field ``name``."""
    if not name.startswith(("bfloat", "float8", "float4")):
        return np.dtype(name)
    try:
        import ml_dtypes  # type: ignore[import-not-found,unused-ignore]

        dtype: np.dtype[Any] = np.dtype(getattr(ml_dtypes, name))
        return dtype
    except (ImportError, AttributeError):
        return np.dtype([(name, f"u{itemsize(name)}")])
