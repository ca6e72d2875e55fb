"""Converts the pickles of earlier releases on loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.base.patching import PatchSet
from dance.integrations.division import Division


class Retired:
    """Stands in for the watchers that a `Run` had up to version 0.13."""


def convert_attachment(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Up to version 0.7 an `Attachment` had no patches."""
    return {"patches": PatchSet(), **attributes}


def convert_run(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Up to version 0.6 a `Run` also had no division."""
    return {"division": Division(attributes["notices"]), "_has_left": False, **convert_attachment(attributes)}
