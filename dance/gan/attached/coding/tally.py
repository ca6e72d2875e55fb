"""`Tally`: what the tensors on one link have really cost, in both directions."""

from __future__ import annotations

import math
from collections.abc import Iterable

from dance.gan.attached.base.codecs import LIMITS
from dance.gan.attached.base.stats import CodingStats
from dance.gan.attached.coding.headers import Encoding

_PACKET_FORMS = ("scaled", "ranged")
_EXACT_FORMS = ("raw", "int8")


class Tally:
    def __init__(self) -> None:
        self.by_kind: dict[str, CodingStats] = {}
        """Of the largest tensor in the latest message with that kind."""
        self.sent_nbytes = 0
        """Of whole messages except gossip, like ``received_nbytes``."""
        self.received_nbytes = 0

    def record(self, encodings: Iterable[Encoding]) -> None:
        """Takes the tensors of one message. Raises ValueError or TypeError if a header is invalid."""
        largest: dict[str, Encoding] = {}
        for encoding in sorted(encodings, key=_count_values):
            kind = encoding.header.get("kind", "")
            if kind in LIMITS and _count_values(encoding):
                largest[kind] = encoding
        for kind, encoding in largest.items():
            form = encoding.header["form"]
            error = self.by_kind[kind]["rms_error"] if kind in self.by_kind else None
            if "error" in encoding.header:
                error = float(encoding.header["error"])
            elif form in _EXACT_FORMS:
                error = 0.0
            elif kind in self.by_kind and self.by_kind[kind]["format"] == "exact":
                error = None
            name = "packet" if form in _PACKET_FORMS else "exact" if form in _EXACT_FORMS else form
            bits = 8 * len(encoding.data) / _count_values(encoding)
            self.by_kind[kind] = CodingStats(format=name, bits_per_value=bits, rms_error=error)


def _count_values(encoding: Encoding) -> int:
    return math.prod(encoding.header["shape"])
