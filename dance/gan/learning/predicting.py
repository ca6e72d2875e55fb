"""`dance learn --predict`: a table of classes, or a mask for each new image."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from PIL import Image, ImageOps
from torch import Tensor, nn

from dance.base.files import write_file
from dance.base.progress import track_progress
from dance.base.tables import format_table
from dance.data import Fit, FolderDataset, FolderIndex
from dance.data.common.pages import Page, allow_large_images
from dance.data.common.picture import contain
from dance.data.common.reading import reading
from dance.data.scans.slices import Slice
from dance.data.sites.layout import locate_site
from dance.gan.common.pictures import png_of
from dance.gan.learning.model import About
from dance.gan.sampling import write_image
from dance.gan.styled.students import count_rows

_MAX_LOGIT_SIDE = 1024  # a larger mask is enlarged after the choice of its classes


def locate_predictions(model_path: Path, folder: str, *, segments: bool) -> Path:
    name = f"{model_path.stem}_{locate_site(folder).name}"
    return model_path.with_name(f"{name}_masks" if segments else f"{name}.csv")


def write_predictions(
    model: nn.Module, about: About, index: FolderIndex, root: Path, out: Path, *, pad: bool
) -> int:
    """Returns the number of images."""
    channels, side, _ = about.image_shape
    fit = Fit(size=side, channels=channels, value_range=index.value_range, pad=pad)
    images = sorted([*index.train, *index.test])
    pages = [image.page for image in images]
    batch_size = count_rows(len(about.class_names), side, about.segments)
    if about.segments and not pad:
        all_logits = _scan_images(model, FolderDataset(images, replace(fit, size=None)), side, batch_size)
    else:
        all_logits = _compute_logits(model, FolderDataset(images, fit), batch_size)
    results = zip(pages, all_logits, strict=True)
    if about.segments:
        names = dict(zip(pages, _name_masks(pages, root), strict=True))
        for page, logits in results:
            write_image(out / names[page], png_of(_draw_mask(logits, page, pad)))
        return len(pages)
    rows = []
    for page, logits in results:
        name = about.class_names[int(logits.argmax())]
        shares = [f"{x:.4f}" for x in logits.softmax(0).tolist()]
        rows.append([os.path.relpath(page.path, root), str(page.number), name, *shares])
    write_file(out, format_table(["file", "slice", "predicted class", *about.class_names], rows))
    return len(pages)


@torch.no_grad()
def _compute_logits(model: nn.Module, dataset: FolderDataset, batch_size: int) -> Iterator[Tensor]:
    starts = range(0, len(dataset), batch_size)
    for start in track_progress(starts, len(starts), "predicting"):
        rows = range(start, min(start + batch_size, len(dataset)))
        yield from model(torch.stack([dataset[row][0] for row in rows]))


@torch.no_grad()
def _scan_images(model: nn.Module, dataset: FolderDataset, side: int, batch_size: int) -> Iterator[Tensor]:
    """Yields the logits of each whole image, whose short edge gets ``side`` pixels.

    The network has learned from square crops, so it sees overlapping squares along the long edge.
    """
    for row in track_progress(range(len(dataset)), len(dataset), "predicting"):
        image = _shrink(dataset[row][0], side)
        axis = 1 if image.shape[1] > side else 2
        last_start = image.shape[axis] - side
        starts = [*range(0, last_start, side // 2), last_start]
        squares = torch.stack([image.narrow(axis, start, side) for start in starts])
        logits = torch.cat([model(batch) for batch in torch.split(squares, batch_size)])
        sums = torch.zeros(logits.shape[1], *image.shape[1:])
        counts = torch.zeros(1, *image.shape[1:])
        for start, square_logits in zip(starts, logits, strict=True):
            sums.narrow(axis, start, side).add_(square_logits)
            counts.narrow(axis, start, side).add_(1)
        yield sums / counts


def _shrink(image: Tensor, side: int) -> Tensor:
    """Resamples as the training did."""
    height, width = (round(length * side / min(image.shape[1:])) for length in image.shape[1:])
    planes = [Image.fromarray(plane.contiguous().numpy()) for plane in image]
    resized = [np.asarray(plane.resize((width, height), Image.Resampling.LANCZOS)) for plane in planes]
    return torch.from_numpy(np.stack(resized)).clamp(-1, 1)


def _name_masks(pages: Sequence[Page | Slice], root: Path) -> list[str]:
    """A mask is named like its image, with the format and the slice where names would otherwise be equal."""
    paths = [os.path.relpath(page.path, root) for page in pages]
    stems = [os.path.splitext(path)[0] for path in paths]
    counts = Counter(stems)
    rows = zip(pages, paths, stems, strict=True)
    return [
        f"{stem}.png" if counts[stem] == 1 else f"{path}_{page.number:04d}.png" for page, path, stem in rows
    ]


def _draw_mask(logits: Tensor, page: Page | Slice, pad: bool) -> Image.Image:
    """A picture's mask has its size. A slice's is as it was read."""
    side = logits.shape[1]
    if isinstance(page, Slice):
        return Image.fromarray(logits.argmax(0).byte().numpy())
    with reading(page.path), allow_large_images(), Image.open(page.path) as picture:
        picture.seek(page.number)
        size = ImageOps.exif_transpose(picture).size
    if pad:
        width, height = contain(size, side)
        logits = logits.narrow(1, (side - height) // 2, height).narrow(2, (side - width) // 2, width)
    fine_shape = [min(length, _MAX_LOGIT_SIDE) for length in reversed(size)]
    classes = F.interpolate(logits[None], fine_shape, mode="bilinear")[0].argmax(0)
    return Image.fromarray(classes.byte().numpy()).resize(size, Image.Resampling.NEAREST)
