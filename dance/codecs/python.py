"""Calls the methods of a codec that a user has written in Python, and checks what they return."""

from __future__ import annotations

import inspect
import math
from functools import lru_cache
from typing import Any, Protocol

import numpy as np

from dance.errors import FrameError

type Floats = "np.ndarray[Any, np.dtype[np.float32]]"

_SIGNATURES = {"encode": ("self", "x"), "decode": ("self", "data", "shape")}
_PROBE_NUMEL = 4096


class Coder(Protocol):
    def encode(self, x: Floats) -> bytes: ...

    def decode(self, data: bytes, shape: tuple[int, ...]) -> Any: ...


def check_methods(codec_class: type, base: type) -> None:
    """Raises TypeError unless the class overrides both methods of ``base``, but not its constructor."""
    for name, arguments in _SIGNATURES.items():
        method = getattr(codec_class, name)
        if method is getattr(base, name) or len(inspect.signature(method).parameters) != len(arguments):
            raise TypeError(
                f"{codec_class.__name__}: implement {name}({', '.join(arguments)}); see help(dance.Codec)"
            )
    if "__init__" in vars(codec_class):
        raise TypeError(
            f"{codec_class.__name__}: receivers could not repeat its __init__; make it a "
            "@dataclass(frozen=True), whose fields such as `bits: int = 4` travel with each packet"
        )


def call_encode(codec: Coder, x: Floats) -> bytes:
    """Returns the bytes of ``x``, which the codec may overwrite."""
    data: object = codec.encode(x)
    if not isinstance(data, (bytes, bytearray)):
        raise ValueError(
            f"{codec}: expected encode to return bytes, got {type(data).__name__}; call tobytes() of an array"
        )
    return bytes(data)


def call_decode(codec: Coder, data: bytes, shape: tuple[int, ...]) -> Floats:
    """Returns finite, contiguous values of ``shape``. ``data`` is untrusted: a failure is a FrameError."""
    try:
        values = np.asarray(codec.decode(data, shape))
    except Exception as error:
        raise FrameError(f"{codec}: decode failed on {len(data)} bytes: {error!r}") from error
    if values.shape != shape or values.dtype.kind != "f":
        raise FrameError(
            f"{codec}: expected decode to return floats of shape {shape}, got {values.dtype} of shape "
            f"{values.shape}; end it with astype('float32').reshape(shape)"
        )
    with np.errstate(over="ignore"):
        floats = np.require(values, np.float32, ["C", "A"])
    if not np.isfinite(floats).all():
        raise FrameError(f"{codec}: decode returned NaN or infinity; does the codec divide by a scale of 0?")
    return floats


@lru_cache(maxsize=256)
def measure_contraction(codec: Coder) -> tuple[float, bool]:
    """Returns the least share of the squared norm that ``codec`` keeps of three probes, and if it is random.

    Equal magnitudes are the worst case of selecting elements, and heavy tails that of rounding them.
    """
    normal = np.random.RandomState(0).standard_normal(_PROBE_NUMEL).astype(np.float32)
    shares = []
    for x in (normal, np.sign(normal), normal**3):
        error = call_decode(codec, call_encode(codec, x.copy()), x.shape) - x
        shares.append(1.0 - math.fsum(error**2) / math.fsum(x**2))
    is_random = call_encode(codec, normal.copy()) != call_encode(codec, normal.copy())
    return float(f"{min(shares):.2g}"), is_random
