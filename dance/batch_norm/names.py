"""The 32-bit names of a layer's pairs, which are alike at all sites. Those of moments are odd."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

RUNNING = 1  # the name of the layer's running statistics

# A loop may pass real and generated batches at one place, so its repeats in a step have their own names.
# This limit bounds the summary, and keeps loops over two and over three batches apart.
MAX_REPEATS = 6
_INDEX_SHIFT = 8
_NAMES = 1 << 20  # of calls


@dataclass(frozen=True)
class CallName:
    """The position of a call among those of its layer.

    Attributes:
        index: How many other places of its kind call the layer before it in a cycle (`order`).
        repeat: How often its own place has called the layer before it in the step.
        is_occasional: Whether many cycles lack it, as they do a lazy penalty.
        is_passive: Whether no backward pass follows it.
        is_second: Whether it has the second of two kinds of batches that alternate from step to step.
    """

    index: int
    repeat: int = 0
    is_occasional: bool = False
    is_passive: bool = False
    is_second: bool = False

    @property
    def is_main(self) -> bool:
        """Whether all sites must make this call, or else they count differently."""
        return self == CallName(self.index)

    def encode(self) -> int:
        """Returns the name of the call's moments."""
        flags = 3 | self.is_occasional << 2 | self.is_passive << 3 | self.is_second << 4
        return flags | self.repeat << 5 | self.index << _INDEX_SHIFT


def decode_call(name: int) -> CallName | None:
    """Returns the call whose moments have this name; None for any other pair."""
    if name & 3 != 3 or name >= _NAMES:
        return None
    return CallName(name >> _INDEX_SHIFT, name >> 5 & 7, bool(name & 4), bool(name & 8), bool(name & 16))


def name_by_lines(lines: int, repeat: int) -> int:
    """Returns the name of a call's moments from the hash of its ``lines``. No `CallName` has that name."""
    return zlib.crc32(bytes([repeat % MAX_REPEATS]), lines) | _NAMES | 1


def name_sums(moments: int, stage: str) -> int:
    """Returns the name of the sums in a backward pass of the call whose ``moments`` have that name."""
    return zlib.crc32(stage.encode(), moments) & ~1


def is_moments(name: int) -> bool:
    return name % 2 == 1
