"""Converts the manifests of earlier releases on reading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def convert_manifest(manifest: Mapping[str, Any]) -> Any:
    """Before version 0.6 a save was never confirmed, and counted only if it was complete."""
    return {"sharded": False, "distinct": [], "pending": True, **manifest}
