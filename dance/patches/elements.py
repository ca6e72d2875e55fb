"""The dtypes of patches, and tensors of PyTorch or NumPy as memory that the core reads and writes."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np

from dance.codecs import _native

PIECE = 1 << 24  # elements per piece; each has its own checksum, and streaming holds one at a time

# Name: bytes of the words that the core codes, bits of their exponent, and words in an element.
DTYPES = {
    "bfloat16": (2, 8, 1),
    "float16": (2, 5, 1),
    "float32": (4, 8, 1),
    "float64": (4, 0, 2),
    "complex64": (4, 8, 2),
    "complex128": (4, 0, 4),
    **dict.fromkeys(("float8_e4m3fn", "float8_e4m3fnuz"), (1, 4, 1)),
    **dict.fromkeys(("float8_e5m2", "float8_e5m2fnuz"), (1, 5, 1)),
    **dict.fromkeys(("bool", "int8", "uint8", "float8_e8m0fnu", "float4_e2m1fn_x2"), (1, 0, 1)),
    **dict.fromkeys(("int16", "uint16"), (2, 0, 1)),
    **dict.fromkeys(("int32", "uint32"), (4, 0, 1)),
    **dict.fromkeys(("int64", "uint64"), (4, 0, 2)),
}
_NAMES: dict[Any, str] = {}  # cache of names, by torch or NumPy dtype

# The arguments of the core for one piece; see csrc/bindings/bind_patches.cpp.
Job: TypeAlias = "tuple[int, ...]"


def itemsize(dtype: str) -> int:
    """Returns the bytes of an element of one of `DTYPES`; ValueError for another name."""
    if dtype not in DTYPES:
        raise ValueError(f"patches: unknown dtype {dtype!r}; view it as one of {', '.join(DTYPES)}")
    return DTYPES[dtype][0] * DTYPES[dtype][2]


def job(dtype: str, numel: int, start: int, old: int, new: int, rest: Sequence[int] = (0, 0, 0, 0)) -> Job:
    """Returns the job for the piece at element ``start`` of a tensor; addresses are the piece's, or 0."""
    width, exponent_bits, words = DTYPES[dtype]
    return old, new, min(PIECE, numel - start) * words, start * words, width, exponent_bits, *rest


class View:
    """A tensor with its dtype's name. ``address`` is 0 unless it is contiguous in CPU memory."""

    __slots__ = ("address", "dtype", "is_torch", "nbytes", "numel", "shape", "tensor")

    def __init__(self, name: str, x: Any) -> None:
        torch = sys.modules.get("torch")
        self.is_torch = torch is not None and isinstance(x, torch.Tensor)
        if type(name) is not str:
            raise ValueError(f"patches: expected names that are strings, got {name!r}")
        if torch is not None and self.is_torch:
            if hasattr(x, "to_local"):
                raise ValueError(f"patches: {name} is a DTensor; pass its to_local() or its full_tensor()")
            if x.layout is not torch.strided or x.is_meta:
                raise ValueError(f"patches: {name} is sparse or has no data; pass a dense tensor")
            plain = x.is_cpu and x.is_contiguous() and not (x.is_neg() or x.is_conj())
            self.address = x.data_ptr() if plain else 0
            if self.address < 1 << 40 and x.numel() and not x.untyped_storage().data_ptr():
                raise ValueError(f"patches: {name} has no memory of its own; gather or unwrap it first")
        elif isinstance(x, (np.ndarray, np.generic)):
            self.address = x.ctypes.data if x.flags.c_contiguous and isinstance(x, np.ndarray) else 0
        else:
            raise ValueError(f"patches: {name} is a {type(x).__name__}; expected a torch or NumPy tensor")
        self.tensor = x
        self.dtype = _NAMES.get(x.dtype) or _name_of(name, x.dtype)
        self.shape: tuple[int, ...] = tuple(x.shape)
        self.numel = math.prod(self.shape)
        width, _, words = DTYPES[self.dtype]
        self.nbytes = self.numel * width * words
        if self.address % width:
            self.address = 0

    def on_host(self) -> View:
        """Returns this view if the core can read it, else that of a contiguous copy."""
        return self if self.address or not self.numel else self.copied()

    def copied(self) -> View:
        """Returns the view of a contiguous copy in CPU memory."""
        if not self.is_torch:
            return View("", np.array(self.tensor, order="C"))
        copy = self.like(self.dtype, self.shape, self.is_torch)
        copy.tensor.copy_(self.tensor.detach())
        return copy

    @staticmethod
    def like(dtype: str, shape: tuple[int, ...], is_torch: bool) -> View:
        """Returns a new tensor on the CPU."""
        if not is_torch:
            return View("", np.empty(shape, _numpy_dtype(dtype)))
        torch = sys.modules["torch"]
        if not hasattr(torch, dtype):
            raise ValueError(f"patches: torch {torch.__version__} has no {dtype}; upgrade it")
        return View("", torch.empty(shape, dtype=getattr(torch, dtype), device="cpu"))

    def beside(self, other: View | None) -> Any:
        """Returns the tensor on the device of ``other``."""
        moves = other is not None and other.is_torch and self.is_torch
        return self.tensor.to(other.tensor.device) if other is not None and moves else self.tensor

    def assign(self, source: View) -> None:
        if self.is_torch:
            with sys.modules["torch"].inference_mode():
                self.tensor.detach().copy_(source.tensor)
        else:
            self.tensor[...] = (
                source.tensor.view(self.tensor.dtype) if source.dtype == self.dtype else source.tensor
            )

    def bytes(self) -> Any:
        """Returns the memory of a view `on_host` as a flat NumPy array of uint8."""
        if not self.numel:
            return np.empty(0, np.uint8)
        if self.is_torch:
            flat = self.tensor.detach().as_strided((self.numel,), (1,))
            return flat.view(sys.modules["torch"].uint8).numpy()
        return np.asarray(self.tensor).reshape(-1).view(np.uint8)

    def writable(self) -> bool:
        """False for read-only arrays, and for expanded ones, whose elements share memory."""
        if not self.is_torch and not self.tensor.flags.writeable:
            return False
        return bool(self.address) or all(s or n < 2 for s, n in zip(self._strides(), self.shape, strict=True))

    def place(self) -> tuple[str, int, int, tuple[int, ...]]:
        """Returns the device, the range of addresses, and the strides unless it has an ``address``."""
        if self.address:
            return "cpu", self.address, self.address + self.nbytes, ()
        x, strides = self.tensor, self._strides()
        start = x.data_ptr() if self.is_torch else np.asarray(x).ctypes.data if x.ndim else id(x)
        reach = [stride * (size - 1) for stride, size in zip(strides, self.shape, strict=True)]
        low, high = sum(min(each, 0) for each in reach), sum(max(each, 0) for each in reach)
        lazy = (x.is_neg(), x.is_conj()) if self.is_torch else ()
        device = str(x.device) if self.is_torch else "cpu"
        return device, start + low, start + high + itemsize(self.dtype), (*strides, *lazy)

    def _strides(self) -> tuple[int, ...]:
        x = self.tensor
        return tuple(each * x.element_size() for each in x.stride()) if self.is_torch else tuple(x.strides)


def digests(views: Sequence[View]) -> list[int]:
    """Returns the 64-bit digest of each tensor."""
    _native.sync_threads_with_torch()

    def of(some: Sequence[View]) -> list[int]:
        jobs = [
            (0, v.address, v.nbytes // DTYPES[v.dtype][0], 0, *DTYPES[v.dtype][:2], 0, 0, 0, 0) for v in some
        ]
        return [found[2] for found in _native.lossless_digest(jobs)]

    plain = iter(of([view for view in views if view.address]))
    return [next(plain) if view.address else of([view.on_host()])[0] for view in views]


def _name_of(name: str, dtype: Any) -> str:
    text = str(dtype).removeprefix("torch.")
    if isinstance(dtype, np.dtype) and dtype.isnative and dtype.names and len(dtype.names) == 1:
        text = (
            dtype.names[0]
            if dtype.names[0] in DTYPES and itemsize(dtype.names[0]) == dtype.itemsize
            else text
        )
    if text not in DTYPES:
        raise ValueError(
            f"patches: {name} has dtype {text}; convert or view it as one of {', '.join(DTYPES)}"
        )
    _NAMES[dtype] = text
    return text


def _numpy_dtype(name: str) -> Any:
    """Returns NumPy's dtype, that of ml_dtypes, or else a record of one field with this name and the bits."""
    if not name.startswith(("bfloat", "float8", "float4")):
        return np.dtype(name)
    try:
        import ml_dtypes  # type: ignore[import-not-found,unused-ignore]

        return np.dtype(getattr(ml_dtypes, name))
    except (ImportError, AttributeError):
        return np.dtype([(name, f"u{itemsize(name)}")])
