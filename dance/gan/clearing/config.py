"""The flags of `dance check` and `dance clear`. Importing this module does not import torch."""

from __future__ import annotations

from dataclasses import dataclass

from dance.data.common.value_range import check_range
from dance.data.sites.layout import Layout


@dataclass(frozen=True, kw_only=True)
class CheckConfig(Layout):
    """The settings of `check`, which are also the flags of `dance check`. It includes those of `Layout`."""

    drawn: str
    """Folder from `dance sample`, exactly as it is to be published."""
    folder: str
    """This site's real images: a folder or a table."""
    run: str | None = None
    """The --out folder of `dance fit` at this site, whose flags then say how the images are read."""
    site: str | None = None
    """This site's name in the run; None: that of the folder."""
    labels: bool | None = None
    """Read the folder's classes, within which membership is tested; None: as the run did."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in real images of more than 8 bits; None: as the run had them."""
    out: str = "runs/check"
    """Folder for the verdict, SITE.json, and for a private page of the nearest pairs."""

    def check(self) -> None:
        """Raises ValueError for an invalid setting."""
        check_range("--image-range", self.image_range)
        super().check()


@dataclass(frozen=True, kw_only=True)
class ClearConfig:
    drawn: str
    """Folder that the sites have checked."""
    verdicts: tuple[str, ...]
    """The sites' files from `dance check`."""
    aside: str | None = None
    """Folder for the removed samples and the earlier card; None: `private` beside the set."""
