"""Which nodes have the same data: each names its own, and announces that through the store."""

from __future__ import annotations

import time
from collections.abc import Sized
from contextlib import suppress
from typing import NamedTuple

from torch.utils.data import Dataset, IterableDataset

from dance.distributed.members import Members
from dance.integrations.fingerprints import take_fingerprint

_WAIT_S = 60.0
_POLL_S = 0.05


class DataName(NamedTuple):
    """The result of `name_data`.

    Attributes:
        text: Equal at the nodes that divide the data; None for a stream that cannot be compared.
        digest: That of a few examples, if they have decided.
    """

    text: str | None
    digest: str | None = None


def name_data(dataset: Dataset[object], node: int, own_data: bool | None) -> DataName:
    """Names the data of ``node`` by its length and a few examples, unless ``own_data`` decides."""
    if own_data is not None:
        return DataName(f"node {node}" if own_data else "common")
    digest = take_fingerprint(dataset)["digest"]
    if digest is None and isinstance(dataset, IterableDataset):
        return DataName(None)
    return DataName(f"{digest} of {len(dataset) if isinstance(dataset, Sized) else None}", digest)


class Announcements:
    """One text of each node about a ``topic``."""

    def __init__(self, members: Members, topic: str) -> None:
        self.own_text = ""
        self._members = members
        self._topic = topic
        self._texts: dict[int, str] = {}  # as last read

    def announce(self, text: str) -> None:
        self.own_text = text
        with suppress(RuntimeError):  # the store is gone
            self._members.notes().set(f"{self._topic}/{self._members.node}", text)

    def read(self, node: int) -> str | None:
        """Returns the text of ``node``, if any. It waits for a node that trains, but has none yet."""
        if node == self._members.node:
            return self.own_text
        deadline_s = time.monotonic() + _WAIT_S
        with suppress(RuntimeError):  # the store is gone
            notes = self._members.notes()
            while (text := notes.get(f"{self._topic}/{node}")) is None:
                if node not in self._members.training() or time.monotonic() > deadline_s:
                    return self._texts.get(node)
                time.sleep(_POLL_S)
            self._texts[node] = text
        return self._texts.get(node)
