"""Judges the quantities of a program by its record, and by the changes that are allowed."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

import tomllib
from released.programs.launching import Quantities
from released.programs.records import Record, compute_deviation

PATH = Path(__file__).parents[1] / "changes.toml"
_KINDS = ("correction", "better method")
# Between this share of a tolerance and the whole, an entry is neither needed nor stale. So no verdict depends
# on the processor.
_STALE_SHARE = 0.1


@dataclass(frozen=True, kw_only=True)
class Change:
    """Each of these ``quantities`` differs from its record, in each of these ``programs`` of ``release``."""

    release: str
    programs: list[str]
    quantities: list[str]
    kind: str
    why: str

    def __post_init__(self) -> None:
        if self.kind not in _KINDS or not self.why.strip():
            raise ValueError(f"a change needs a reason, and a kind out of {_KINDS}: {self}")
        if "steps" in self.quantities:
            raise ValueError(f"the steps of a released program never change: {self}")


def read() -> list[Change]:
    return [Change(**fields) for fields in tomllib.loads(PATH.read_text()).get("change", [])]


def find_changed_quantities(changes: Collection[Change], release: str, name: str) -> set[str]:
    quantities = set()
    for change in changes:
        if change.release == release and name in change.programs:
            quantities.update(change.quantities)
    return quantities


def find_faults(record: Record, quantities: Quantities, changed: Collection[str]) -> list[str]:
    """Returns a line for each quantity that differs from the record though not ``changed``, or vice versa."""
    faults = []
    for name, recorded in record.quantities.items():
        values = quantities.get(name, [])
        deviation = compute_deviation(values, recorded)
        tolerance = record.tolerances[name]
        if name == "steps" and values != recorded:
            faults.append(f"steps: {values} instead of {recorded}")
        elif any(isinstance(value, float) and not math.isfinite(value) for value in values):
            faults.append(f"{name}: not finite")
        elif name not in changed and deviation > tolerance:
            faults.append(f"{name}: deviates by {deviation:.2g}, above {tolerance:g}, without an entry")
        elif name in changed and deviation <= _STALE_SHARE * tolerance:
            faults.append(f"{name}: is as recorded, so its entry is stale")
    return faults
