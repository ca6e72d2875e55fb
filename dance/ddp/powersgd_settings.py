"""`PowerSGD`: the settings of that algorithm, which is imported only when a step uses it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar

from dance.codecs.base import parse


@dataclass(frozen=True, kw_only=True)
class PowerSGD:
    """Settings of PowerSGD, as text for example ``"powersgd:rank=4"``.

    ``rank`` is the number of directions per matrix. A tensor of shape (n, ...) is a matrix of n rows. It is
    sent uncompressed, as vectors are, if its factors would not be smaller by a factor of ``min_compression``.
    """

    name: ClassVar[str] = "powersgd"
    examples: ClassVar[tuple[str, ...]] = ("powersgd:rank=4",)

    rank: int = 4
    min_compression: float = 2.0

    def __post_init__(self) -> None:
        if isinstance(self.rank, bool) or not isinstance(self.rank, int) or self.rank < 1:
            raise ValueError(f"powersgd: expected a rank of at least 1, got {self.rank!r}")
        if not self.min_compression > 0.0:
            raise ValueError(f"powersgd: expected min_compression above 0, got {self.min_compression!r}")

    @classmethod
    def parse(cls, text: str) -> PowerSGD:
        """Returns the settings that ``text`` describes, such as "powersgd" or "powersgd:rank=2"."""
        kinds: Any = {cls.name: cls}  # not a codec, but written like one
        settings: Any = parse(text, kinds)
        assert isinstance(settings, cls)
        return settings

    def __str__(self) -> str:
        shown = [
            f"{each.name}={getattr(self, each.name):g}"
            for each in fields(self)
            if each.name == "rank" or getattr(self, each.name) != each.default
        ]
        return f"powersgd:{','.join(shown)}"

    def rank_of(self, shape: Sequence[int]) -> int:
        """Returns the number of directions for a tensor of ``shape``; 0: it is sent uncompressed."""
        if len(shape) < 2 or 0 in shape:
            return 0
        n = shape[0]
        m = math.prod(shape[1:])
        rank = min(self.rank, n, m)
        return rank if n * m >= self.min_compression * rank * (n + m) else 0
