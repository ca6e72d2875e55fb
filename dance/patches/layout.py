"""Splits published weights into batches of one patch each, so memory use does not grow with the model.

A batch has at most `BATCH_NUMEL` elements.
"""

from __future__ import annotations

import hashlib
import json
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property

from dance.patches.weights import Batch, Box, get_box_shape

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
        parts: The batches of each publishing rank.
    """

    tensors: dict[str, str]
    tied: dict[str, str]
    parts: list[list[Batch]]

    @classmethod
    def from_shards(
        cls, tensors: dict[str, str], ties: dict[str, str], shards_by_rank: Sequence[Mapping[str, Box]]
    ) -> Layout:
        """Returns the layout for ranks that hold these shards; the first replica of a shard sends it."""
        assigned_shards = set()
        parts = []
        for shards in shards_by_rank:
            shards_to_send = {}
            for name, box in shards.items():
                key = (name, str(box))
                if name not in ties and key not in assigned_shards:
                    assigned_shards.add(key)
                    shards_to_send[name] = box
            parts.append(_fill_batches(shards_to_send))
        return cls(tensors=tensors, tied=ties, parts=parts)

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


def _fill_batches(shards: Mapping[str, Box]) -> list[Batch]:
    """Packs shards into batches in their order, and splits those that are too large for one."""
    batches: list[Batch] = []
    free_numel = 0
    for name, shard_box in shards.items():
        for box in _split_box(shard_box):
            numel = _count_elements(box)
            if numel > free_numel:
                batches.append([])
                free_numel = BATCH_NUMEL
            batches[-1].append((name, box))
            free_numel -= numel
    return batches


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
