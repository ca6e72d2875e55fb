"""`Tally`: what the tensors on one link have really cost, in both directions."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from dataclasses import dataclass

from dance.gan.attached.base.codecs import LIMITS, count_bits
from dance.gan.attached.base.stats import CodingStats
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.images import Shape

_FORMATS = {"scaled": "packet", "ranged": "packet", "extremes": "cosine"}
_EXACT_FORMS = ("raw", "int8")


@dataclass
class Load:
    """The messages in one direction, except gossip."""

    nbytes: float = 0.0
    fine_nbytes: float = 0.0  # that their tensors would take as fine packets
    matched_nbytes: float = 0.0  # of the images under `AttachedGan.match`
    matched_numel: float = 0.0

    def add(self, nbytes: int, encodings: Iterable[Encoding], matched_shapes: Container[Shape]) -> None:
        self.nbytes += nbytes
        for encoding in encodings:
            kind = encoding.header.get("kind", "")
            if kind in LIMITS:
                self.fine_nbytes += _count_values(encoding) * count_bits(LIMITS[kind].fine) / 8
            if kind in ("image", "feedback") and tuple(encoding.header["shape"][1:]) in matched_shapes:
                self.matched_nbytes += len(encoding.data)
                self.matched_numel += _count_values(encoding)

    def divide(self, steps: int) -> Load:
        return Load(*(total / steps for total in vars(self).values()))


class Tally:
    def __init__(self) -> None:
        self.by_kind: dict[str, CodingStats] = {}
        """Of the largest tensor in the latest message with that kind."""
        self.restart_loads()

    def restart_loads(self) -> None:
        self.sent = Load()
        self.received = Load()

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
            name = "exact" if form in _EXACT_FORMS else _FORMATS.get(form, form)
            bits = 8 * len(encoding.data) / _count_values(encoding)
            self.by_kind[kind] = CodingStats(format=name, bits_per_value=bits, rms_error=error)


def _count_values(encoding: Encoding) -> int:
    return math.prod(encoding.header["shape"])
