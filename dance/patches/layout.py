"""Splits published weights into batches of one patch each, so memory use does not grow with the model.

A batch has at most `BATCH_NUMEL` elements.
"""

from __future__ import annotations

import hashlib
import json
import math
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from functools import cached_property

from dance.patches.elements import itemsize
from dance.patches.weights import Batch, Box, get_box_shape, parse_description

BATCH_NUMEL = 1 << 22


def hash_texts(texts: Iterable[str]) -> str:
    """Returns one digest of 32 hex digits for several strings, such as the digests of all batches."""
    return hashlib.sha256("".join(texts).encode()).hexdigest()[:32]


@dataclass(frozen=True, kw_only=True)
class Layout:
    """Tells followers what the patches contain. The names of the fields are keys of a published file.

    Attributes:
        tensors: The dtype and shape of each tensor, such as "bfloat16[768, 3]".
        tied: For each tensor that is the same memory as an earlier one, the name of that one.
        parts: The batches of each of a form's files. A publisher writes one part, and followers read all.
    """

    tensors: dict[str, str]
    tied: dict[str, str]
    parts: list[list[Batch]]

    @classmethod
    def from_tensors(cls, tensors: dict[str, str], tied: dict[str, str]) -> Layout:
        """Packs the tensors into batches in their order, and splits those that are too large for one."""
        batches: list[Batch] = []
        free_numel = 0
        for name, description in tensors.items():
            if name in tied:
                continue
            _, shape = parse_description(description)
            for box in _split_box([[0, size] for size in shape]):
                numel = _count_elements(box)
                if numel > free_numel:
                    batches.append([])
                    free_numel = BATCH_NUMEL
                batches[-1].append((name, box))
                free_numel -= numel
        return cls(tensors=tensors, tied=tied, parts=[batches])

    @cached_property
    def nbytes(self) -> int:
        """The size of all tensors in memory."""
        types = [parse_description(text) for name, text in self.tensors.items() if name not in self.tied]
        return sum(itemsize(dtype) * math.prod(shape) for dtype, shape in types)

    @cached_property
    def text(self) -> str:
        """The layout as JSON."""
        return json.dumps(asdict(self), sort_keys=True, separators=(",", ":"))

    @cached_property
    def compressed_text(self) -> bytes:
        """The contents of the published file."""
        return zlib.compress(self.text.encode())

    @cached_property
    def name(self) -> str:
        """The digest by which versions refer to this layout."""
        return hash_texts([self.text])


def _count_elements(box: Box) -> int:
    return math.prod(get_box_shape(box))


def _split_box(box: Box, dim: int = 0) -> Iterator[Box]:
    """Yields parts of at most BATCH_NUMEL elements: whole rows if they fit, and none of an empty box."""
    numel = _count_elements(box)
    if numel == 0:
        return
    if numel <= BATCH_NUMEL:
        yield box
        return
    start, stop = box[dim]
    num_rows = max(1, BATCH_NUMEL // _count_elements(box[dim + 1 :]))
    for first_row in range(start, stop, num_rows):
        part = list(box)
        part[dim] = [first_row, min(first_row + num_rows, stop)]
        yield from _split_box(part, dim + 1)
