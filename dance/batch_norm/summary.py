"""The layout of the summary, on which the sites agree through nothing but its mean.

A site learns of a call when its script makes it, and other sites may never do so. So the summary has:

1. A flag that asks for the table of announcements in the next round.
2. That table, if a site has asked for it, and in the first round. A row has a 1, the bytes of a pair's name
   and of their checksum, and a flag for each layer that has the pair. Sites choose the row by the name. If
   two names meet in a row, its checksum fails, and they get other rows in the next round.
3. An *entry* for each announced pair of each layer: a 1, and the pair's change since the last round.

A site leaves zeros where it has nothing to say, so the mean of each 1 is the share of the sites that had.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, TypedDict

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.batch_norm.names import is_moments
from dance.batch_norm.offset import Pair

type Vector = NDArray[np.float32]

_ROWS = 24
_NAME_BYTES = 4
_FIRST_FLAG = 1 + 2 * _NAME_BYTES


class Key(NamedTuple):
    """A pair of a layer."""

    layer: int
    name: int


class LayoutState(TypedDict):
    """What is equal at all sites."""

    keys: list[list[int]]
    pairs: Tensor
    rounds: int
    has_table: bool


class Layout:
    """Packs pairs into summaries, for layers with these ``channels``. It begins with entries for ``keys``."""

    def __init__(self, channels: Sequence[int], keys: Iterable[Key]) -> None:
        self._channels = channels
        # The pairs of all sites in the last round. Second moments about them keep their digits in float32.
        self._centers = {key: np.zeros((2, channels[key.layer])) for key in keys}
        self._rounds = 0
        self._has_table = True

    @property
    def keys(self) -> Iterable[Key]:
        """The pairs that have an entry."""
        return self._centers.keys()

    @property
    def numel(self) -> int:
        return self._first_entry + sum(1 + center.size for center in self._centers.values())

    @property
    def _first_entry(self) -> int:
        return 1 + self._has_table * _ROWS * (_FIRST_FLAG + len(self._channels))

    def _get_table(self, summary: Vector) -> Vector:
        return summary[1 : self._first_entry].reshape(-1, _FIRST_FLAG + len(self._channels))

    def _list_entries(self, summary: Vector) -> Iterator[tuple[Key, Pair, Vector]]:
        start = self._first_entry
        for key, center in self._centers.items():
            yield key, center, summary[start : start + 1 + center.size]
            start += 1 + center.size

    def pack(self, pairs: Mapping[Key, Pair]) -> Vector:
        """Returns the summary of a site that has these ``pairs``."""
        summary = np.zeros(self.numel, np.float32)
        for key, center, entry in self._list_entries(summary):
            if key in pairs:
                _write_entry(entry, pairs[key] - center, key)
        new_keys = [key for key in pairs if key not in self._centers]
        summary[0] = bool(new_keys)
        if self._has_table:
            self._announce(new_keys, self._get_table(summary))
        return summary

    def _announce(self, keys: list[Key], table: Vector) -> None:
        layers = defaultdict(list)
        for key in keys:
            layers[key.name].append(key.layer)
        for name in sorted(layers)[:_ROWS]:
            index = hash((name, self._rounds)) % _ROWS  # the hash of integers has no seed
            while table[index, 0]:
                index = (index + 1) % _ROWS
            table[index, :_FIRST_FLAG] = [1, *_encode_name(name)]
            table[index, _FIRST_FLAG:][layers[name]] = 1

    def unpack(self, summary: Vector) -> dict[Key, Pair]:
        """Returns the pairs in a summary. In a mean of summaries they are those of the joined batch."""
        pairs = {}
        for key, center, entry in self._list_entries(summary):
            if entry[0] > 0 and np.isfinite(entry).all():
                change = entry[1:].astype(np.float64).reshape(center.shape) / entry[0]
                pairs[key] = center + change
                if is_moments(key.name):
                    pairs[key][1] = (pairs[key][1] - np.square(change[0])).clip(min=0)
        return pairs

    def read_shares(self, mean: Vector) -> dict[Key, float]:
        """Returns the share of the sites that have filled each entry."""
        return {key: float(entry[0]) for key, _, entry in self._list_entries(mean)}

    def advance(self, mean: Vector, pairs: Mapping[Key, Pair]) -> None:
        """Ends a round: keeps the entries of its ``pairs``, and adds the announced ones."""
        centers = dict(pairs)
        for key in _read_announcements(self._get_table(mean)):
            centers.setdefault(key, np.zeros((2, self._channels[key.layer])))
        self._centers = centers
        self._has_table = bool(mean[0] > 0)
        self._rounds += 1

    def state_dict(self) -> LayoutState:
        return {
            "keys": [list(key) for key in self._centers],
            "pairs": torch.from_numpy(np.concatenate([np.zeros((2, 0)), *self._centers.values()], axis=1)),
            "rounds": self._rounds,
            "has_table": self._has_table,
        }

    def load_state_dict(self, state: LayoutState) -> None:
        keys = [Key(*key) for key in state["keys"]]
        sizes = [self._channels[key.layer] for key in keys]
        parts = torch.split(state["pairs"].cpu(), sizes, dim=1) if keys else ()
        self._centers = {key: part.numpy().copy() for key, part in zip(keys, parts, strict=True)}
        self._rounds = state["rounds"]
        self._has_table = state["has_table"]


def _write_entry(entry: Vector, change: Pair, key: Key) -> None:
    with np.errstate(over="ignore", invalid="ignore"):
        if is_moments(key.name):  # the mean of these squares adds the variance between the sites
            change[1] += np.square(change[0])
        entry[1:] = change.ravel()
    entry[0] = 1
    if not np.isfinite(entry).all():
        entry[:] = 0


def _encode_name(name: int) -> bytes:
    digits = name.to_bytes(_NAME_BYTES, "little")
    return digits + zlib.crc32(digits).to_bytes(_NAME_BYTES, "little")


def _read_announcements(table: Vector) -> Iterator[Key]:
    for row in table:
        if row[0] > 0 and np.isfinite(row).all():
            digits = np.rint(row[1:_FIRST_FLAG] / row[0]).astype(np.uint8).tobytes()
            name = int.from_bytes(digits[:_NAME_BYTES], "little")
            if digits == _encode_name(name):
                yield from (Key(int(layer), name) for layer in np.flatnonzero(row[_FIRST_FLAG:]))
