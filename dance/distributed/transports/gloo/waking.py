"""Wakes a thread that waits for a send or receive of gloo.

torch exports ``SendWork::abort`` and ``RecvWork::abort`` for that, but has no Python binding of them. The
alternative is to wait only in other threads, which slows every small call, and leaves those threads behind.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from contextlib import suppress
from functools import cache

import torch
import torch.distributed as dist

_MANGLED_CLASSES = ("N4c10d16ProcessGroupGloo8SendWork", "N4c10d16ProcessGroupGloo8RecvWork")
# In the Itanium C++ ABI an object points behind the first two entries of its class's virtual table.
_VTABLE_OFFSET = 2 * ctypes.sizeof(ctypes.c_void_p)


def wake(work: dist.Work) -> bool:
    """Makes the current or else the next ``work.wait()`` return False; the message itself is not affected.

    Returns False, and does nothing, unless the virtual table of ``work`` proves it a send or receive of gloo.
    """
    if type(work) is not dist.Work or type(dist.Work).__name__ != "pybind11_type":
        return False
    address = _read_pointer(id(work) + object.__basicsize__)  # pybind11's first field: the C++ object
    abort = _load_abort_methods().get(_read_pointer(address))
    if abort is None:
        return False
    abort(address)
    return True


def can_wake() -> bool:
    """Returns whether `wake` works with this build of torch."""
    return type(dist.Work).__name__ == "pybind11_type" and len(_load_abort_methods()) == len(_MANGLED_CLASSES)


def _read_pointer(address: int) -> int:
    return ctypes.c_size_t.from_address(address).value


@cache
def _load_abort_methods() -> dict[int, Callable[[int], None]]:
    """Returns the methods by their classes' virtual tables; none if this build of torch hides them."""
    methods: dict[int, Callable[[int], None]] = {}
    prototype = ctypes.CFUNCTYPE(None, ctypes.c_void_p)
    with suppress(OSError, ValueError, AttributeError):
        library = ctypes.CDLL(torch._C.__file__)  # a lookup also searches the libraries that it links
        for name in _MANGLED_CLASSES:
            vtable = ctypes.addressof(ctypes.c_char.in_dll(library, f"_ZTV{name}E"))
            methods[vtable + _VTABLE_OFFSET] = prototype((f"_Z{name}5abortEv", library))
    return methods
