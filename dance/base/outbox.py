"""Counts this process's messages of GANs and transfers of states, by kind and recipient, as they are sent."""

from __future__ import annotations

import operator
import threading
from typing import NamedTuple


class Route(NamedTuple):
    kind: str
    node: int  # the recipient


class Amount(NamedTuple):
    messages: int = 0
    nbytes: int = 0
    raw_nbytes: int = 0  # without compression

    def add(self, other: Amount) -> Amount:
        return Amount(*map(operator.add, self, other))


_lock = threading.Lock()
_amounts: dict[Route, Amount] = {}


def note_sent(kind: str, node: int, nbytes: int, raw_nbytes: int | None = None) -> None:
    route = Route(kind, node)
    with _lock:
        _amounts[route] = _amounts.get(route, Amount()).add(Amount(1, nbytes, raw_nbytes or nbytes))


def take_sent() -> dict[Route, Amount]:
    """Returns what was sent since the last call."""
    with _lock:
        amounts = dict(_amounts)
        _amounts.clear()
    return amounts
