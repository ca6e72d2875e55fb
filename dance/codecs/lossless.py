"""The codec ``lossless``: the chunks of a patch without a base (docs/patch_format.md), in a packet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from dance.codecs import _native
from dance.codecs.base import Codec, Layout
from dance.errors import FrameError

CHUNK, _CHUNK_OVERHEAD = 1 << 16, 7  # csrc/patches/format.h
_WORDS = ((4, 8), (2, 5), (2, 8))  # bytes and exponent bits, by dtype


@dataclass(frozen=True, kw_only=True)
class Lossless(Codec):
    """``lossless``: every bit, NaN and infinity too; about 68 % of the bytes of bfloat16 weights.

    On a GPU, encode and decode wait for their kernels. Feedback and sums treat values as ``none`` does.
    """

    name: ClassVar[str] = "lossless"
    id: ClassVar[int] = 17
    examples: ClassVar[tuple[str, ...]] = ("lossless",)
    contraction = 1.0
    unbiased = True
    fixed_size = False

    def layout(self, numel: int, dtype: int = 0) -> Layout:
        if not 0 <= numel <= 1 << 40:
            raise ValueError(f"{self}: expected a number of elements in [0, 2^40], got {numel}")
        return _SPEC, payload_bound(numel, _WORDS[dtype][0]), False


_SPEC = _native.Spec(id=Lossless.id)


def payload_bound(numel: int, width: int) -> int:
    """Returns the maximum payload size for ``numel`` elements of ``width`` bytes."""
    return numel * width + -(-numel // CHUNK) * _CHUNK_OVERHEAD


def job(address: int, numel: int, dtype: int, payload: int = 0, nbytes: int = 0) -> list[tuple[int, ...]]:
    """Returns the core's arguments for the array of a packet; see csrc/bindings/bind_patches.cpp."""
    return [(0, address, numel, 0, *_WORDS[dtype], payload, nbytes, 0, 0)]


def check(numel: int, dtype: int, payload: int, nbytes: int) -> None:
    """Raises FrameError unless the payload at this CPU address is valid."""
    if not _native.lossless_check(job(0, numel, dtype, payload, nbytes)):
        raise FrameError(f"lossless: the payload of {nbytes} bytes is not one of {numel} elements")
