"""`CallId`: the identity of a call, by which ranks notice that they are in different ones."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple

from dance.plan import COLLECTIVES  # headers hold positions in it

# Bits 0 to 9: number of the call; 10 to 12: collective; 13: average; 14 to 29: digest of source and keys.
_COLLECTIVE, _MEAN, _DIGEST = 10, 13, 14
# A prime, because tags repeat after a power of two of calls: two calls with equal tags differ in number.
_NUMBERS = 1021


class CallId(NamedTuple):
    """Identity of a call: its number in the group and the arguments that all ranks must share.

    ``source`` is the root of a broadcast, ``keys`` name the residuals.
    """

    number: int
    collective: str
    mean: bool = False
    source: int | None = None
    keys: Sequence[str | None] = ()

    def bits(self) -> int:
        """Returns the identity as 30 bits."""
        names = "\0".join([str(self.source), *[key or "" for key in self.keys]])
        digest = zlib.crc32(names.encode()) & 0xFFFF
        collective = COLLECTIVES.index(self.collective)
        return self.number % _NUMBERS | collective << _COLLECTIVE | self.mean << _MEAN | digest << _DIGEST


def is_same_call(mine: int, theirs: int) -> bool:
    """Returns whether the bits of two calls have the same number; `difference` compares the rest."""
    return (mine ^ theirs) & ((1 << _COLLECTIVE) - 1) == 0


def difference(mine: int, theirs: int) -> str:
    """Returns how the call of a sender (bits ``theirs``) differs from this rank's, "" if it does not."""
    ours, other = mine >> _COLLECTIVE & 7, theirs >> _COLLECTIVE & 7
    if ours != other:
        name = COLLECTIVES[other] if other < len(COLLECTIVES) else "another collective"
        return (
            f"it calls {name}, this rank {COLLECTIVES[ours]}; do all ranks make the same calls in the same "
            "order?"
        )
    if (mine ^ theirs) >> _MEAN & 1:
        mean = mine >> _MEAN & 1
        return (
            f"it asks for {('AVG', 'SUM')[mean]}, this rank for {('SUM', 'AVG')[mean]}; "
            "pass the same op at all ranks"
        )
    if (mine ^ theirs) >> _DIGEST & 0xFFFF:
        what = "src or key" if COLLECTIVES[ours] == "broadcast" else "key"
        return (
            f"it passes another {what} than this rank, or another number of tensors; pass the same, in the "
            "same order, at all ranks"
        )
    return ""
