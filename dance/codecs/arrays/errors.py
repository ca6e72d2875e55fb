"""Errors for unsuitable arrays, with the value and the remedy."""

from __future__ import annotations

from dance.codecs import _native
from dance.codecs.arrays.kind import Array
from dance.errors import UnavailableError


def describe_type(x: object) -> str:
    """Returns the library and class of ``x``, such as "torch Tensor"."""
    library, _, _ = type(x).__module__.partition(".")
    return f"{library} {type(x).__name__}"


def make_dtype_error(label: str, dtype: object) -> ValueError:
    name = str(dtype).removeprefix("torch.")
    return ValueError(f"{label}: expected float32, float16 or bfloat16 on one device, got {name}; cast first")


def make_layout_error(label: str, x: Array) -> ValueError:
    return ValueError(
        f"{label}: is changed in place and must be contiguous and writable, got {_describe_layout(x)}; "
        "pass a contiguous array"
    )


def make_read_only_error(label: str, x: Array) -> ValueError:
    return ValueError(
        f"{label}: is changed in place and must be writable, got a read-only {type(x).__name__}; "
        "pass a copy of it in a CuPy array"
    )


def make_payload_error(label: str, payload: Array) -> ValueError:
    dtype = str(payload.dtype).removeprefix("torch.")
    return ValueError(
        f"{label}: expected a payload of contiguous uint8, got {dtype} in {_describe_layout(payload)}; "
        "pass Packet.payload or bytes"
    )


def _describe_layout(x: Array) -> str:
    """Returns why the kernels cannot write to the memory of ``x``."""
    flags = getattr(x, "flags", None)
    if flags is None:  # a tensor of torch
        if str(x.layout) != "torch.strided" or x.is_neg():
            return f"a tensor of layout {x.layout}, lazily negated: {x.is_neg()}"
        return f"shape {tuple(x.shape)} with strides {tuple(x.stride())}"
    if not getattr(flags, "writeable", True):
        return "a read-only array"
    if not getattr(flags, "aligned", True):
        return "an array that is not aligned"
    return f"shape {tuple(x.shape)} with strides {tuple(x.strides)}"


def make_device_error(label: str, device: str) -> UnavailableError:
    return UnavailableError(
        f"{label}: there are no kernels for device {device}; move the data to the CPU or a CUDA GPU"
    )


def check_cuda(label: str) -> None:
    """Raises UnavailableError if this build or machine cannot use CUDA memory."""
    problem = _native.cuda_problem()
    if problem:
        raise UnavailableError(
            f"{label}: the input is on a CUDA device: {problem}, or move the data to the CPU"
        )
