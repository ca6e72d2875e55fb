"""`Tally`: what the tensors on one link have really cost, in both directions."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from dance.codecs import Codec
from dance.codecs.images import ImageBudget
from dance.gan.attached.base.codecs import LIMITS
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.images import Shape

_FORMATS = {"raw": "exact", "int8": "exact", "scaled": "packet", "ranged": "packet", "extremes": "cosine"}


@dataclass
class Load:
    """The messages in one direction, except gossip."""

    nbytes: float = 0.0
    numel: float = 0.0  # of the tensors that may be compressed
    matched_nbytes: float = 0.0  # of the images under `AttachedGan.match`
    matched_numel: float = 0.0

    def add(self, nbytes: int, encodings: Iterable[Encoding], matched_shapes: Container[Shape]) -> None:
        self.nbytes += nbytes
        for encoding in encodings:
            kind = encoding.header.get("kind", "")
            if kind in LIMITS:
                self.numel += _count_values(encoding)
            if kind in ("image", "feedback") and tuple(encoding.header["shape"][1:]) in matched_shapes:
                self.matched_nbytes += len(encoding.data)
                self.matched_numel += _count_values(encoding)

    def divide(self, steps: int) -> Load:
        return Load(*(total / steps for total in vars(self).values()))


class Tally:
    def __init__(self) -> None:
        self.by_kind: dict[str, dict[str, Any]] = {}
        """Of the largest tensor in the latest message with that kind."""
        self.codecs: dict[str, Codec | str] = {}
        """By kind, in which this end has last sent it."""
        self.restart_loads()

    def restart_loads(self) -> None:
        self.sent = Load()
        self.received = Load()

    def record(self, encodings: Iterable[Encoding], codecs: Mapping[str, Codec]) -> None:
        """Takes the tensors of one message. Raises ValueError or TypeError if a header is invalid.

        ``codecs`` are by kind, for a message that this end sends.
        """
        largest = {item.header.get("kind", ""): item for item in sorted(encodings, key=_count_values)}
        for kind, encoding in largest.items():
            if kind not in LIMITS or not _count_values(encoding):
                continue
            form = encoding.header["form"]
            name = _FORMATS.get(form, form)
            last = self.by_kind.get(kind)
            error = None if last is None or last["format"] == "exact" else last["rms_error"]
            if "error" in encoding.header or name == "exact":
                error = float(encoding.header.get("error", 0.0))
            bits = 8 * len(encoding.data) / _count_values(encoding)
            self.by_kind[kind] = {"format": name, "bits_per_value": bits, "rms_error": error}
            if kind in codecs:
                codec = codecs[kind]
                packets = codec.packets if isinstance(codec, ImageBudget) else codec
                self.codecs[kind] = packets if name == "packet" else "none" if form == "raw" else name


def _count_values(encoding: Encoding) -> int:
    return math.prod(encoding.header["shape"])
