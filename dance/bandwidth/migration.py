"""Reads the pickles of `LinkMeter` from version 0.5 and earlier, which name the two classes below."""

from __future__ import annotations

from typing import Any


class LinearTimeModel:
    """Takes the attributes of a pickled line."""


class ChangeDetector:
    """Takes the attributes of a pickled detector."""


def convert_attributes(old: dict[str, Any]) -> dict[str, Any]:
    """Returns the attributes of a pickled meter as today's pickles have them."""
    if "_core" in old:
        return old
    detector = vars(old["_detector"])
    reference = old["_reference"]
    snapshot = {
        "sizes": list(old["_sizes"]),
        "seconds": list(old["_times"]),
        "reference": None if reference is None else vars(reference),
        "latency_s": old["_latency_s"],
        "detector": {"runs": detector["_runs"].tolist(), "length": detector["length"]},
        "num_observations": old["_num_observations"],
        "num_changes": old["_num_changes"],
        "changed_at": old["_changed_at"],
    }
    return {
        "_window": old["_sizes"].maxlen,
        "_waiting": old["_waiting"],
        "_core": snapshot,
        "path": old.get("path"),
    }
