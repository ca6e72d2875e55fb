"""The flags of `dance check` and `dance clear`. Importing this module does not import torch."""

from __future__ import annotations

from dataclasses import dataclass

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
    out: str = "runs/check"
    """Folder for the verdict, SITE.json, and for a private page of the nearest pairs."""


@dataclass(frozen=True, kw_only=True)
class ClearConfig:
    drawn: str
    """Folder that the sites have checked. Samples are moved out of it, into `private` beside it."""
    verdicts: tuple[str, ...]
    """The sites' files from `dance check`."""
