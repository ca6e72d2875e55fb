"""What a site of `dance fit` or `dance train` tells the others of its images. They check all of it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated

import msgspec

Name = Annotated[str, msgspec.Meta(max_length=4096)]


@dataclass(frozen=True, kw_only=True)
class Description:
    """Each program adds the fields that its sites may reveal (docs/privacy.md)."""

    channels: int
    class_names: list[Name]  # empty without labels, or if the site keeps them
    value_range: list[float] | None  # None for images of 8 bits

    def __post_init__(self) -> None:
        black, white = self.black_and_white or (0, 1)
        if not -math.inf < black < white < math.inf:
            raise ValueError("the fault is in its range")

    @property
    def black_and_white(self) -> tuple[float, float] | None:
        if not self.value_range:
            return None
        black, white = self.value_range
        return black, white


@contextmanager
def blaming(sender: str) -> Iterator[None]:
    """Names the sender of a description that the block cannot read."""
    try:
        yield
    except (ValueError, TypeError, LookupError, msgspec.ValidationError) as error:
        raise ValueError(
            f"{sender} has sent an invalid description ({str(error)[:200]}); "
            "install the same version at all sites"
        ) from error
