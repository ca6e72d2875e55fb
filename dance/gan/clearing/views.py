"""Reads images for the tests, and gives their features, which ignore colours, brightness and contrast."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from PIL import Image
from torch import Tensor

from dance.base.progress import track_progress
from dance.data.common.pages import Page, PageFailure
from dance.data.common.picture import Fit
from dance.data.common.reading import reading
from dance.data.sites.picture_survey import read_picture
from dance.errors import DanceError
from dance.gan.common.pretrained import FrozenResNet

SIDE = 64
_MIN_SIDE = 32
_FEATURE_SPREAD = 0.4  # of the pixels that ResNet gets
_LEAST_SPREAD = 0.02
_BATCH_SIZE = 100


class Samples:
    """The pictures of a drawn set. All are read at the side of the first, up to 64 pixels."""

    def __init__(self, root: Path, names: Sequence[str]) -> None:
        self.root = root
        self.names = names
        with reading(root / names[0], "remove it from the set"), Image.open(root / names[0]) as file:
            self.side = min(max(_MIN_SIDE, min(file.size)), SIDE)

    def read(self, row: int) -> Tensor:
        return _read_picture(self.root / self.names[row], self.side)


def _read_picture(path: Path, side: int) -> Tensor:
    """Returns (3, side, side) in [-1, 1]. A picture of more than 8 bits is scaled by its own values."""
    result = read_picture(Page(str(path), 0), Fit(size=side, channels=3))
    if isinstance(result, PageFailure):
        raise DanceError(result.message)
    pixels = torch.tensor(result.image.pixels)
    image = pixels.float().nan_to_num().permute(2, 0, 1).expand(3, -1, -1)
    black, white = (0.0, 255.0) if pixels.dtype == torch.uint8 else (float(image.min()), float(image.max()))
    image = 2 * (image - black) / (white - black or 1) - 1
    return -image if result.image.is_inverted else image


def read_batches(read: Callable[[int], Tensor], rows: Sequence[int], title: str) -> Iterator[Tensor]:
    images = map(read, track_progress(rows, len(rows), title))
    while batch := list(islice(images, _BATCH_SIZE)):
        yield torch.stack(batch)


def split_with_progress(images: Tensor, title: str) -> Iterator[Tensor]:
    return read_batches(images.__getitem__, range(len(images)), title)


def extract_features(resnet: FrozenResNet, images: Tensor) -> Tensor:
    """Returns the means of the last early maps in each quarter of the image, (n, d)."""
    grey = F.interpolate(images.mean(1, keepdim=True), SIDE, mode="bilinear")
    spread, mean = torch.std_mean(grey, (2, 3), keepdim=True)
    maps = resnet.extract_early_maps(_FEATURE_SPREAD * (grey - mean) / spread.clamp(min=_LEAST_SPREAD))
    return F.adaptive_avg_pool2d(maps[-1], 2).flatten(1)
