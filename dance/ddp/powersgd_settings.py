"""`PowerSGD`: the settings of that algorithm, and their text form."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from dance.codecs.base import parse


@dataclass(frozen=True, kw_only=True)
class PowerSGD:
    """Settings of PowerSGD, as text for example ``"powersgd:rank=4"``.

    ``rank`` is the number of directions per matrix. A tensor of shape (n, ...) is a matrix of n rows. It is
    sent uncompressed, as vectors are, if its factors would not halve its size.
    """

    name: ClassVar[str] = "powersgd"
    examples: ClassVar[tuple[str, ...]] = ("powersgd:rank=4",)

    rank: int = 4

    def __post_init__(self) -> None:
        if isinstance(self.rank, bool) or not isinstance(self.rank, int) or self.rank < 1:
            raise ValueError(f"powersgd: expected a rank of at least 1, got {self.rank!r}")

    @classmethod
    def parse(cls, text: str) -> PowerSGD:
        """Returns the settings that ``text`` describes, such as "powersgd" or "powersgd:rank=2"."""
        return parse(text, {cls.name: cls})  # not a codec, but written like one

    def __str__(self) -> str:
        return f"powersgd:rank={self.rank}"

    def rank_of(self, shape: Sequence[int]) -> int:
        """Returns the number of directions for a tensor of ``shape``; 0: it is sent uncompressed."""
        if len(shape) < 2 or 0 in shape:
            return 0
        rows = shape[0]
        columns = math.prod(shape[1:])
        rank = min(self.rank, rows, columns)
        saves_enough = rows * columns >= 2 * rank * (rows + columns)
        return rank if saves_enough else 0
