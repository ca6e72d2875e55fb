"""Keeps the path of a run's images in the subfolder `private`, so that its other files can be shared.

Those files have a *placeholder* in its place: the name of the private file that holds the path.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dance.base.files import write_private_file
from dance.data.sets.sources import list_dataset_names
from dance.gan.common.settings import PRIVATE

_PLACEHOLDER = re.compile(rf"{PRIVATE}/data-[0-9a-f]{{6}}\.txt")


def make_placeholder(data: str) -> str:
    """Returns ``data`` itself unless it is a path. Nodes with other paths may share a folder."""
    is_path = os.sep in data or os.path.exists(data)
    if not is_path or data in list_dataset_names() or _PLACEHOLDER.fullmatch(data):
        return data
    return f"{PRIVATE}/data-{hashlib.sha256(os.fsencode(data)).hexdigest()[:6]}.txt"


def hide_data(values: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Returns ``values`` with a placeholder as "data", and writes its file into the run's ``folder``."""
    data = values["data"]
    placeholder = make_placeholder(data)
    if placeholder != data and not (folder / placeholder).exists():
        write_private_file(folder / placeholder, os.fsencode(data))
    return {**values, "data": placeholder}


def reveal_data(values: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Undoes `hide_data` for a file in or below a run's folder. Without its file, the placeholder stays."""
    data = values.get("data")
    if isinstance(data, str) and _PLACEHOLDER.fullmatch(data):
        for parent in (folder, *folder.absolute().parents):
            if os.access(parent / data, os.R_OK):
                return {**values, "data": os.fsdecode((parent / data).read_bytes())}
    return dict(values)


def check_revealed(data: str) -> None:
    """Raises ValueError if ``data`` is still a placeholder."""
    if _PLACEHOLDER.fullmatch(data):
        raise ValueError(
            f"the run's folder lacks {data}, which has the path of its images; pass it as --data"
        )
