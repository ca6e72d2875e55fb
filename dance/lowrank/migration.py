"""Converts the snapshots of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def convert_look_ahead(snapshot: Mapping[str, Any]) -> Any:
    """Version 0.6 stored offsets, which were no part of its weights, and version 0.7 no learning rates."""
    return {name: snapshot.get(name, {}) for name in ("updates", "rates", "ages")}
