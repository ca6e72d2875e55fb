"""Counts of the bytes and messages that nodes send and receive, and meters of their links."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import astuple, dataclass
from functools import lru_cache
from typing import Any

from dance.bandwidth import LinkMeter
from dance.codecs import Uncompressed


@lru_cache(maxsize=256)
def raw_nbytes(numel: int, dtype: str) -> int:
    """Returns the bytes of an uncompressed message of ``numel`` elements, header included."""
    return Uncompressed().packet_nbytes(numel, dtype)


@dataclass(kw_only=True)
class Count:
    """Bytes and messages of one node and kind, headers included; raw: bytes of the same uncompressed."""

    sent_bytes: int = 0
    received_bytes: int = 0
    raw_sent_bytes: int = 0
    raw_received_bytes: int = 0
    sent_messages: int = 0
    received_messages: int = 0

    def add(self, other: Count) -> None:
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) + value)


class Traffic:
    """Counts per (node, kind); ``bytes_sent`` and ``raw_bytes`` are totals over the nodes of this process."""

    def __init__(self) -> None:
        self._counts: dict[tuple[int, str], Count] = defaultdict(Count)

    def of(self, node: int | None = None, kind: str | None = None) -> Count:
        """Returns the sum over the entries of ``node`` (None: all here) and ``kind`` (None: all)."""
        total = Count()
        for (entry_node, entry_kind), count in self._counts.items():
            if node in (None, entry_node) and kind in (None, entry_kind):
                total.add(count)
        return total

    @property
    def bytes_sent(self) -> int:
        return self.of().sent_bytes

    @property
    def raw_bytes(self) -> int:
        """The bytes that the sent messages would have had uncompressed."""
        return self.of().raw_sent_bytes

    @property
    def kinds(self) -> tuple[str, ...]:
        return tuple(sorted({kind for _, kind in self._counts}))

    def items(self) -> Iterator[tuple[tuple[int, str], Count]]:
        """Yields ((node, kind), count), in order."""
        yield from sorted(self._counts.items(), key=lambda item: item[0])

    def add(self, node: int, kind: str, count: Count) -> None:
        self._counts[node, kind].add(count)

    def sent(self, node: int, kind: str, num_bytes: int, raw_bytes: int) -> None:
        count = self._counts[node, kind]
        count.sent_bytes += num_bytes
        count.raw_sent_bytes += raw_bytes
        count.sent_messages += 1

    def received(self, node: int, kind: str, num_bytes: int, raw_bytes: int) -> None:
        count = self._counts[node, kind]
        count.received_bytes += num_bytes
        count.raw_received_bytes += raw_bytes
        count.received_messages += 1

    def state_dict(self) -> dict[str, Any]:
        rows = [[*key, *astuple(count)] for key, count in self.items()]
        return {"columns": ["node", "kind", *vars(Count())], "rows": rows}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._counts.clear()
        for row in state["rows"]:
            entry = dict(zip(state["columns"], row, strict=True))
            node = int(entry.pop("node"))
            kind = str(entry.pop("kind"))
            self._counts[node, kind] = Count(**{name: int(value) for name, value in entry.items()})


class Meters(dict[tuple[int, int], LinkMeter]):
    """A `LinkMeter` for each link (source, target), at its receiving end.

    It observes the bytes and seconds of payloads alone: waiting for a header or for earlier messages says
    nothing about the link. With a positive ``backlog`` a meter keeps that many of the latest observations,
    and processes them only when an estimate is needed.
    """

    def __init__(self, backlog: int = 0) -> None:
        super().__init__()
        self._backlog = backlog

    def observe(self, source: int, target: int, num_bytes: int, seconds: float) -> None:
        if (source, target) not in self:
            self[source, target] = LinkMeter(backlog=self._backlog)
        self[source, target].observe(num_bytes, seconds)
