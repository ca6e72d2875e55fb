"""The text form of the codec "lowrank", and what a rate means."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

from dance.codecs import Codec, codec
from dance.codecs.base import parse

MIN_AUTOMATIC_BITS = 0.25
MAX_BITS = 32.0
_FACTOR_BITS = 3  # two bits and a higher rank train as well, but cost more arithmetic and memory
_MIN_BITS = 0.01
_PLAIN_CODECS = {32: codec("none"), 16: codec("bf16"), 8: codec("int8")}  # by their bits, in falling order


@dataclass(frozen=True, kw_only=True)
class LowRankCodec:
    """The settings of ``"lowrank"``, whose rate follows the link, or of ``"lowrank:bits=0.25"``."""

    name: ClassVar[str] = "lowrank"
    examples: ClassVar[tuple[str, ...]] = ("lowrank", "lowrank:bits=0.25")

    bits: float | None = None

    def __post_init__(self) -> None:
        if self.bits is not None and not _MIN_BITS <= self.bits <= MAX_BITS:
            raise ValueError(
                f"lowrank: expected {_MIN_BITS:g} to {MAX_BITS:g} bits per parameter, got {self.bits:g}; "
                "without bits the rate follows the link"
            )

    @classmethod
    def parse(cls, text: str) -> LowRankCodec:
        return parse(text, {cls.name: cls})

    def __str__(self) -> str:
        return self.name if self.bits is None else f"{self.name}:bits={self.bits:g}"


def is_low_rank(codec_or_text: object) -> bool:
    """Returns whether a ``codec`` argument asks for this method."""
    if isinstance(codec_or_text, str):
        return codec_or_text.partition(":")[0].strip() == LowRankCodec.name
    return isinstance(codec_or_text, LowRankCodec)


@dataclass(frozen=True, kw_only=True)
class Encoding:
    """How gradients are sent at one rate.

    Attributes:
        codec: Encodes the values that are sent.
        density: Values that are sent per element of a matrix; with 1, tiles are sent whole.
        is_plain: Whether the codec takes the gradients as they are, without tiles.
    """

    codec: Codec
    density: float = 1.0
    is_plain: bool = False

    def choose_plain_codec(self, element_nbytes: int) -> Codec | None:
        """Returns the codec for gradients with elements of this size; None if they are sent as tiles."""
        if not self.is_plain:
            return None
        saves_nothing = self.codec == _PLAIN_CODECS[8 * element_nbytes]
        return _PLAIN_CODECS[32] if saves_nothing else self.codec


@lru_cache(maxsize=64)
def choose_encoding(bits: float) -> Encoding:
    """Returns the encoding that spends up to ``bits`` per parameter."""
    for plain_bits, plain_codec in _PLAIN_CODECS.items():
        if bits >= plain_bits:
            return Encoding(codec=plain_codec, is_plain=True)
    if bits >= 2:
        return Encoding(codec=codec(f"eden:bits={min(int(bits), 4)}"))
    return Encoding(codec=codec(f"eden:bits={_FACTOR_BITS}"), density=bits / _FACTOR_BITS)
