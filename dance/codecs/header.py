"""The 64-byte header of a packet (csrc/spec/format.md): its parser, its checks, and its comparison."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import index
from typing import Any

import numpy as np

from dance.codecs import Codec, Like, _native, codec, from_header
from dance.codecs.arrays import kind_of
from dance.codecs.base import DTYPES, HEADER_NBYTES, dtype_number
from dance.errors import FrameError

# Without an expectation, a receiver allocates no more than this many elements (1 GiB of float32).
MAX_NUMEL = 1 << 28

# The expected codec (None: any that this version knows), shape, and dtype (a name, or torch's or NumPy's).
type Expect = "tuple[Like | None, Sequence[int], Any]"


@dataclass(frozen=True, kw_only=True)
class Header:
    """A parsed header with valid fields; `check` compares them with what a receiver expects."""

    codec: Codec
    dtype: str
    numel: int
    payload_nbytes: int
    seed: int
    round: int
    sender: int
    spec: _native.Spec = field(repr=False, compare=False)  # the codec's parameters, parsed from `raw`
    raw: bytes = field(repr=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return parse_header, (self.raw,)

    def check(self, expect: Expect | None) -> Codec:
        """Returns the codec to decode with; FrameError if the header does not match ``expect``.

        Call it before allocating the payload. Without ``expect`` only the number of elements is limited.
        Raises ValueError, not FrameError, if ``expect`` itself is malformed: that is a bug of the receiver.
        """
        if expect is None:
            if self.numel > MAX_NUMEL:
                raise FrameError(
                    f"header: {self.numel} elements exceed 2^28; pass expect=(codec, shape, dtype)"
                )
            return self.codec
        expected_codec, shape, dtype = _parse_expect(expect)
        if dtype != self.dtype:
            raise FrameError(f"header: expected dtype {dtype}, got {self.dtype}")
        numel = math.prod(shape)
        if numel != self.numel:
            raise FrameError(f"header: expected {numel} elements of shape {shape}, got {self.numel}")
        if expected_codec is None:
            return self.codec
        # A sparse codec's header has the number of elements that it kept, and not its ratio. So the expected
        # codec must keep as many of `numel` elements; it is returned because it still has its ratio.
        if expected_codec.id != self.codec.id or not expected_codec.accepts(self.spec, self.numel):
            raise FrameError(f"header: expected codec {expected_codec}, got {self.codec}")
        return expected_codec


def _parse_expect(expect: object) -> tuple[Codec | None, tuple[int, ...], str]:
    """Returns the codec, the shape and the dtype's name of an `Expect`; ValueError if it is malformed."""
    if not isinstance(expect, (tuple, list)) or len(expect) != 3:
        raise ValueError(f"expect: expected (codec, shape, dtype), got {expect!r}")
    codec_like, sizes, dtype = expect
    try:
        shape = tuple(index(size) for size in sizes)
    except TypeError:
        shape = None
    if shape is None or min(shape, default=0) < 0:
        raise ValueError(f"expect: expected a shape of sizes such as (70,), got {sizes!r}")
    expected_codec = None if codec_like is None else codec(codec_like)
    dtype_name = DTYPES[dtype_number("expect", dtype)]
    return expected_codec, shape, dtype_name


def parse_header(data: Any) -> Header:
    """Parses a packet header. Call `Header.check` before you allocate its ``payload_nbytes``.

    Args:
        data: Bytes or a uint8 array; the first 64 bytes are read.

    Raises:
        FrameError: The header is invalid.
    """
    if not isinstance(data, (bytes, bytearray, memoryview, np.ndarray)):
        data = kind_of(data, "header").to_host(data)
    raw = bytes(data[:HEADER_NBYTES])
    fields = _native.header_parse(raw)
    return Header(
        codec=from_header(fields["spec"], fields["numel"]),
        dtype=DTYPES[fields["dtype"]],
        numel=fields["numel"],
        payload_nbytes=fields["payload_nbytes"],
        seed=fields["seed"],
        round=fields["round"],
        sender=fields["sender"],
        spec=fields["spec"],
        raw=raw,
    )
