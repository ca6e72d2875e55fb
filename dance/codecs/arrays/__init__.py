"""Memory of NumPy, torch, CuPy and DLPack arrays as the core needs it: address, size, device, dtype, stream.

There is one adapter, a subclass of `Kind`, per library. It returns an array's `Memory`: the tuple (address,
number of elements, device, owning array, dtype). The device is `CPU` or the ordinal of a GPU, and the dtype
is a position in `DTYPES`. An argument ``label`` names the array in errors.

Dtypes are float32, float16 and bfloat16; float64 inputs are converted to float32. Only NumPy is imported
here: torch, CuPy and ml_dtypes (bfloat16 for NumPy) are used when one of their arrays is passed.

    kind, errors                 the base class, and the errors for unsuitable arrays
    numpy, torch, cupy, dlpack   the adapters; `bfloat16` passes that dtype through DLPack
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from dance.codecs.arrays.cupy import CupyKind
from dance.codecs.arrays.dlpack import DlpackKind
from dance.codecs.arrays.errors import check_cuda
from dance.codecs.arrays.kind import CPU, SMALL_PAYLOAD, Array, Kind, Memory
from dance.codecs.arrays.numpy import NumpyKind
from dance.codecs.arrays.torch import TorchKind
from dance.errors import UnavailableError

__all__ = ["CPU", "KINDS", "SMALL_PAYLOAD", "Array", "Kind", "Memory", "kind_of"]

NUMPY = NumpyKind()
KINDS: dict[type[Any], Kind] = {np.ndarray: NUMPY}


def kind_of(x: Array, label: str) -> Kind:
    """Returns the `Kind` of the array ``x``, cached by type; ValueError if it is not an array.

    ``label`` names the argument in errors.
    """
    kind = KINDS.get(type(x))
    if kind is not None:
        return kind
    kind = _find_by_library(x)
    if kind is None:
        kind = _find_by_protocol(x, label)
        # Arrays of one class may be on the CPU or on a GPU (JAX), so do not cache by type.
        if hasattr(type(x), "__cuda_array_interface__") and hasattr(type(x), "__dlpack__"):
            return kind
    KINDS[type(x)] = kind
    return kind


def _find_by_library(x: Array) -> Kind | None:
    """Returns the `Kind` of NumPy, torch or CuPy; a library that is not imported cannot have made ``x``."""
    if isinstance(x, np.ndarray):
        return NUMPY
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(x, torch.Tensor):
        kind = KINDS.get(torch.Tensor)
        if kind is None:
            kind = TorchKind(torch)
            KINDS[torch.Tensor] = kind
        return kind
    cupy = sys.modules.get("cupy")
    if cupy is not None and isinstance(x, cupy.ndarray):
        return CupyKind(cupy)
    return None


def _find_by_protocol(x: Array, label: str) -> Kind:
    """Returns a `Kind` for the CUDA array interface or DLPack; ValueError if ``x`` has neither."""

    # Check the array, not its class: the property may raise AttributeError for arrays on the CPU.
    if hasattr(x, "__cuda_array_interface__"):
        check_cuda(label)
        try:
            import cupy
        except ImportError:
            raise UnavailableError(
                f"{label}: {type(x).__name__} needs CuPy: pip install cupy-cuda13x "
                "(cupy-cuda12x for CUDA 12), or pass a torch tensor"
            ) from None
        return CupyKind(cupy, convert=True)  # it views each array through cupy.asarray
    if hasattr(x, "__dlpack__") and hasattr(x, "__dlpack_device__") and not isinstance(x, np.generic):
        # The namespace is the array's library, whose from_dlpack converts results back.
        namespace = getattr(x, "__array_namespace__", None)
        return DlpackKind(None if namespace is None else namespace())
    raise ValueError(
        f"{label}: expected an array (NumPy, torch, CuPy or DLPack), got {type(x).__name__}; "
        "convert it, for example with numpy.asarray"
    )
