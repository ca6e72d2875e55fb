"""The text form of the codec "lowrank", and what a rate means."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar, Literal, NamedTuple

from dance.codecs import Codec, codec
from dance.codecs.base import parse

MIN_AUTOMATIC_BITS = 0.25
MAX_BITS = 32.0
_FACTOR_BITS = 3  # two bits and a higher rank train as well, but cost more arithmetic and memory
_MIN_BITS = 0.01
_PLAIN_CODECS = {32: codec("none"), 16: codec("bf16"), 8: codec("int8")}  # by their bits, in falling order


@dataclass(frozen=True, kw_only=True)
class LowRankCodec:
    """The settings of ``"lowrank"``.

    Attributes:
        bits: The rate; None follows the link.
        wait: The share of each factor's directions for which a step waits. The others travel during the next
            step. With "auto" it follows the link, together with the rate.
    """

    name: ClassVar[str] = "lowrank"
    examples: ClassVar[tuple[str, ...]] = ("lowrank", "lowrank:bits=0.25")

    bits: float | None = None
    wait: float | Literal["auto"] = 1.0

    def __post_init__(self) -> None:
        self._check_bits()
        if self.wait != "auto":
            object.__setattr__(self, "wait", _parse_share(self.wait))
        self._check_wait()

    def _check_wait(self) -> None:
        if self.wait == 1.0:
            return
        if (self.wait == "auto") != (self.bits is None):
            raise ValueError(
                f"lowrank: the link chooses both bits and wait, or neither, got {str(self)!r}; pass "
                "'lowrank:wait=auto', or two numbers as in 'lowrank:bits=0.25,wait=0.125'"
            )
        if self.bits is not None and choose_encoding(self.bits).density == 1.0:
            raise ValueError(
                f"lowrank: only factors can be late, and {self.bits:g} bits send whole gradients; pass fewer "
                "than 2 bits, or leave wait out"
            )

    def _check_bits(self) -> None:
        if self.bits is not None and not _MIN_BITS <= self.bits <= MAX_BITS:
            raise ValueError(
                f"lowrank: expected {_MIN_BITS:g} to {MAX_BITS:g} bits per parameter, got {self.bits:g}; "
                "without bits the rate follows the link"
            )

    @classmethod
    def parse(cls, text: str) -> LowRankCodec:
        return parse(text, {cls.name: cls})

    def __str__(self) -> str:
        options = [] if self.bits is None else [f"bits={self.bits:g}"]
        if self.wait != 1.0:
            options.append("wait=auto" if self.wait == "auto" else f"wait={self.wait:g}")
        return f"{self.name}:{','.join(options)}" if options else self.name


def _parse_share(wait: float | str) -> float:
    with suppress(ValueError):
        if 0.0 < float(wait) <= 1.0:
            return float(wait)
    raise ValueError(f"lowrank: expected wait=auto, or a share above 0 and up to 1 such as 0.125, got {wait}")


class Setting(NamedTuple):
    """What one step does: its rate, and the share of the directions that it waits for."""

    bits: float
    wait: float = 1.0

    @property
    def is_late(self) -> bool:
        return self.wait < 1.0


def may_be_late(codec: object) -> bool:
    """Returns whether ``codec`` is this method, with messages that may outlast their step."""
    return isinstance(codec, LowRankCodec) and codec.wait != 1.0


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
