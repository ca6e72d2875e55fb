"""The table of tests/tiers.txt: for each marker, the beginnings of the ids of the tests that get it."""

from __future__ import annotations

import re
from pathlib import Path

_TEXT = (Path(__file__).parents[1] / "tiers.txt").read_text()
TABLE = {name: tuple(ids.split()) for name, ids in re.findall(r"^\[(\w+)\]$([^[]*)", _TEXT, re.MULTILINE)}
