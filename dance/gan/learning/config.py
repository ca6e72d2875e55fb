"""The flags of `dance learn`. Importing this module does not import torch."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dance.data.common.value_range import check_range
from dance.data.sites.layout import Layout


@dataclass(frozen=True, kw_only=True)
class LearnConfig(Layout):
    """The settings of `learn`, which are also the flags of `dance learn`. It includes those of `Layout`."""

    run: str
    """Folder of a run of `dance fit` with --labels or --masks, or of the copy that this site has received."""
    folder: str
    """This site's real images: a folder or a table. It is read as the run did, unless flags say otherwise."""
    out: str = "model.pt2"
    """File of the network, for torch.export.load."""
    site: str | None = None
    """This site's name in the run; None: that of the folder, or of the copy's recipient."""
    predict: str | None = None
    """Folder of new images. Their table or masks are written beside --out; if that exists, it is reused."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in the images of --predict, or else in the site's; None: the run's."""
    steps: int = 1000
    """Training steps."""
    masks: bool = True
    """Prefer a segmenter to a classifier if the run has both masks and labels."""
    standardize: bool = True
    """Standardize or vary the images' colours. Hounsfield units are always kept."""
    mirror: bool | None = None
    """Also train on mirrored images; None: as the run did."""
    turn: bool | None = None
    """Also train on mirrored images, turned by any angle; None: as the run did."""
    all_classes: bool = False
    """Train a classifier on each class in each style even if no shared classes link the sites."""
    allow_copies: bool = False
    """Train even if the run's scores have found training images among its samples."""
    compare: bool = True
    """Train a second network without samples for comparison, which takes as long as the first."""
    seed: int = 0
    """Seed of the weights, the samples and the batches."""
    device: str = "auto"
    """auto, cpu, cuda or cuda:N."""

    def check(self) -> None:
        """Raises ValueError for an invalid setting."""
        for name, least in (("steps", 1), ("seed", 0)):
            value = getattr(self, name)
            if type(value) is not int or not least <= value < 2**32:
                raise ValueError(f"--{name}: expected {least} to {2**32 - 1:,}, got {value!r}")
        if not self.out.endswith(".pt2"):
            raise ValueError(f"--out: expected a file such as model.pt2, got {self.out}")
        check_range("--image-range", self.image_range)
        super().check()


def make_config(run: str | Path, folder: str | Path, **settings: Any) -> LearnConfig:
    """Also takes paths and a torch.device. Raises ValueError for an invalid setting."""
    config = LearnConfig(run=os.path.expanduser(run), folder=os.path.expanduser(folder), **settings)
    predict = None if config.predict is None else os.path.expanduser(config.predict)
    config = replace(config, out=os.path.expanduser(config.out), predict=predict, device=str(config.device))
    config.check()
    return config
