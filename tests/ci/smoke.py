"""Gives the marker `smoke` to the tests that smoke.txt lists, which are those of `make test`."""

from __future__ import annotations

from pathlib import Path

import pytest

LIST = Path(__file__).with_name("smoke.txt")


def read_entries() -> set[str]:
    return {line for line in LIST.read_text().splitlines() if line and not line.startswith("#")}


def _list_names(item: pytest.Item) -> set[str]:
    """Returns the entries that would choose a test. A slow one needs its whole node ID."""
    if item.get_closest_marker("slow") or item.get_closest_marker("shaped"):
        return {item.nodeid}
    function = item.nodeid.partition("[")[0]
    path = function.partition("::")[0]
    folder = path.rpartition("/")[0]
    return {item.nodeid, function, path, folder}


def mark(items: list[pytest.Item]) -> None:
    entries = read_entries()
    for item in items:
        if entries & _list_names(item):
            item.add_marker("smoke")
