"""`load`, which imports the readers of all formats when it is first called.

The package cannot offer `load` lazily, because this module has the same name.
"""

from __future__ import annotations

from pathlib import Path

from dance.data.common.images import ImageData
from dance.data.common.picture import Fit
from dance.errors import needed_by


@needed_by("dance.data.load")
def load(name_or_path: str | Path, fit: Fit | None = None) -> ImageData:
    """Reads a dataset into memory. File formats are detected by content.

    Args:
        name_or_path: A name from ``dance data list``, an image folder or an array file.
        fit: Size, channels and range to convert to.

    Returns:
        The images and labels.

    Raises:
        DanceError: Files are missing or corrupt.
        ValueError: The name is unknown.

    Example:
        >>> dance.data.load("digits").shape
        (1, 8, 8)
    """
    from dance.data.sets.in_memory import load_as_before

    return load_as_before(str(name_or_path), fit or Fit(), None)
