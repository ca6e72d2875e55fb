"""The codec ``lossless``: the chunks of a patch without a base (csrc/spec/format.md), in a packet.

The core has one coder for patches and for this codec.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from dance.codecs import _native
from dance.codecs.base import Codec, Layout
from dance.errors import FrameError

# As in csrc/patches/format.h: the elements that are coded together, and the most bytes that this adds.
CHUNK = 1 << 16
_CHUNK_OVERHEAD = 7
# By the number of the dtype: float32, float16, bfloat16.
_WIDTHS = (4, 2, 2)
_EXPONENT_BITS = (8, 5, 8)


@dataclass(frozen=True, kw_only=True)
class Lossless(Codec):
    """``lossless``: every bit, NaN and infinity too; about 68 % of the bytes of bfloat16 weights.

    Feedback and sums treat values as ``none`` does.
    """

    name: ClassVar[str] = "lossless"
    id: ClassVar[int] = 17
    examples: ClassVar[tuple[str, ...]] = ("lossless",)
    contraction = 1.0
    unbiased = True
    fixed_size = False

    def layout(self, numel: int, dtype: int = 0) -> Layout:
        """Returns the core's parameters, the maximum payload bytes, and False: the size is not fixed."""
        if not 0 <= numel <= 1 << 40:
            raise ValueError(f"{self}: expected a number of elements in [0, 2^40], got {numel}")
        return _SPEC, payload_bound(numel, _WIDTHS[dtype]), False


_SPEC = _native.Spec(id=Lossless.id)


def count_chunks(numel: int) -> int:
    return (numel + CHUNK - 1) // CHUNK


def payload_bound(numel: int, width: int) -> int:
    """Returns the maximum payload size for ``numel`` elements of ``width`` bytes."""
    return numel * width + count_chunks(numel) * _CHUNK_OVERHEAD


def make_job(address: int, numel: int, dtype: int, payload_address: int, nbytes: int) -> tuple[int, ...]:
    """Returns the core's arguments for the array of a packet; see csrc/bindings/bind_patches.cpp."""
    # Only patches have an old array, an offset into it, and digests.
    old_address = start = old_digest = new_digest = 0
    return (
        old_address,
        address,
        numel,
        start,
        _WIDTHS[dtype],
        _EXPONENT_BITS[dtype],
        payload_address,
        nbytes,
        old_digest,
        new_digest,
    )


def check(numel: int, dtype: int, payload_address: int, nbytes: int) -> None:
    """Raises FrameError unless the payload at this CPU address is valid."""
    no_array = 0  # the address of the result, which a check does not write
    if not _native.lossless_check([make_job(no_array, numel, dtype, payload_address, nbytes)]):
        raise FrameError(
            f"lossless: the payload of {nbytes} bytes is no encoding of {numel} elements that dance "
            f"{_native.version} knows; if a later version has made it, upgrade dance"
        )
