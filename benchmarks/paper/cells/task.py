"""The laboratories' images, of which two fifths are held out."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor

import dance.data
from benchmarks.paper.images import Images, join_images
from benchmarks.paper.styled import StyledGan
from dance.data.sets.cells import SITES
from dance.gan.styled import Features

SIDE = 48
BATCH = 4
LABORATORIES = (*SITES, "tecom", "cellavision")
_MAX_HELD_OUT = 120
_WBC_SETS = {"tecom": ("Dataset 1", 120), "cellavision": ("Dataset 2", 220)}  # with the side of the crop


@dataclass(frozen=True)
class Cells:
    """The first laboratories. From the fourth on they need ``wbc``, a clone of segmentation_WBC."""

    sites: int
    wbc: Path | None = None
    is_central: bool = False
    keeps_variety: bool = False

    def divide(self) -> list[Images]:
        parts = []
        for site, name in enumerate(LABORATORIES[: self.sites]):
            pixels, _ = _split(name, self.wbc)
            parts.append(Images(pixels, torch.full((len(pixels),), site)))
        return [join_images(parts)] if self.is_central else parts

    def hold_out(self) -> list[Tensor]:
        return [_split(name, self.wbc)[1] for name in LABORATORIES[: self.sites]]

    def make_nets(self, learning_rate: float, *, augments: bool) -> StyledGan:
        return StyledGan(SIDE, self.sites, learning_rate, _load_features(), keeps_variety=self.keeps_variety)

    def draw_batch(self, images: Images) -> Images:
        """Returns a batch for each laboratory among ``images``, mirrored and turned at random."""
        sites = sorted(set(images.conditions.tolist()))
        rows = [torch.multinomial((images.conditions == site).float(), BATCH) for site in sites]
        batch = images.select(torch.cat(rows))
        return Images(torch.stack([_turn(pixels) for pixels in batch.pixels]), batch.conditions)


def _turn(pixels: Tensor) -> Tensor:
    mirrored = pixels.flip(2) if torch.rand(()) < 0.5 else pixels
    return mirrored.rot90(int(torch.randint(4, ())), (1, 2))


@cache
def _load_features() -> Features:
    features = Features()
    with torch.random.fork_rng():
        features(torch.zeros(1, 3, SIDE, SIDE))  # so that no rank loads ResNet on the clock
    return features


@cache
def _split(name: str, wbc: Path | None) -> tuple[Tensor, Tensor]:
    if name in SITES:
        images = dance.data.load(dance.data.fetch("cells") / name, dance.data.Fit(size=SIDE)).images
    else:
        images = _crop_wbc(wbc, *_WBC_SETS[name])
    images = images[torch.randperm(len(images), generator=torch.Generator().manual_seed(0))]
    count = len(images) * 2 // 5
    return images[count:], images[: min(count, _MAX_HELD_OUT)]


def _crop_wbc(wbc: Path | None, folder: str, side: int) -> Tensor:
    paths = sorted((wbc / folder).glob("*.bmp")) if wbc else []
    if not paths:
        sys.exit(f"--wbc: {wbc} has no images in {folder!r}; --help says where to get them")
    crops = []
    for path in {path.read_bytes(): path for path in paths}.values():  # one image is there twice
        with Image.open(path) as image:
            left = (image.width - side) // 2
            top = (image.height - side) // 2
            crop = image.convert("RGB").crop((left, top, left + side, top + side))
        crops.append(np.array(crop.resize((SIDE, SIDE), Image.Resampling.LANCZOS)))
    return torch.from_numpy(np.stack(crops)).permute(0, 3, 1, 2).contiguous() / 127.5 - 1
