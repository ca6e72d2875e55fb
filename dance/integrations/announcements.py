"""`Announcements`: lets nodes that come and go tell each other which data they have, through the store."""

from __future__ import annotations

import time
from contextlib import suppress

from dance.distributed.members import Members

_WAIT_S = 60.0
_POLL_S = 0.05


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
