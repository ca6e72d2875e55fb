"""Image folders of any size: one pass checks all files, and a Dataset reads them again on demand."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from dance.data.folder_layout import ImageFiles, list_site_files
from dance.data.folder_tree import scan_folder
from dance.data.images import format_count
from dance.data.label_table import apply_label_tables
from dance.data.label_text import clean_label
from dance.data.pages import DecodedPage, Page, PageFailure, allow_large_images, list_pages, read_page
from dance.data.picture import Fit, FittedImage
from dance.data.reading import map_in_threads, track_progress
from dance.data.value_range import BYTES, PixelStats, infer_range, normalize
from dance.errors import DanceError, needed_by

if TYPE_CHECKING:
    from torch import Tensor

_CHECK_SIDE = 16
_CACHE_NBYTES = 1 << 25
_MAX_NAMED_FAILURES = 3


class IndexedImage(NamedTuple):
    page: Page
    class_name: str  # empty without labels


@dataclass(frozen=True, kw_only=True)
class FolderIndex:
    """The readable images of a folder; `index_folder` returns it.

    Attributes:
        train, test: The images of the two splits; ``test`` is empty without such a folder.
        channels: 3 if any image has colours, and otherwise 1.
        value_range: The (black, white) values of images of more than 8 bits.
        left_out: Descriptions of the files that were skipped.
    """

    train: Sequence[IndexedImage]
    test: Sequence[IndexedImage]
    channels: int
    value_range: tuple[float, float] | None
    left_out: tuple[str, ...]

    @property
    def class_names(self) -> list[str]:
        """The classes that have training images, in order."""
        return sorted({image.class_name for image in self.train} - {""})


@needed_by("dance.data.index_folder")
def index_folder(
    path: str | Path, *, labels: bool = False, value_range: tuple[float, float] | None = None
) -> FolderIndex:
    """Decodes each image below a folder once, keeps no pixels, and leaves out damaged files.

    Args:
        path: The folder. A subfolder `test` or `val` is the test split.
        labels: Take classes from subfolders or from a table. Otherwise any layout is accepted.
        value_range: The (black, white) values of images of more than 8 bits; None infers them.

    Returns:
        The lists of images, for `FolderDataset`.

    Raises:
        DanceError: The folder has no readable image, lacks the labels, or has an ambiguous range.

    Example::

        index = dance.data.index_folder("photos")
    """
    files = _list_files(Path(path).expanduser().absolute(), labels)
    survey = _Survey(value_range)
    with allow_large_images():
        splits = [survey.keep_readable(_list_images(files, split)) for split in range(len(files.splits))]
    if not splits[0]:
        raise DanceError(f"{path}: no image can be read; {survey.failures[0]}")
    left_out = [*files.left_out, *survey.failures[:_MAX_NAMED_FAILURES]]
    if len(survey.failures) > _MAX_NAMED_FAILURES:
        left_out.append(format_count(len(survey.failures) - _MAX_NAMED_FAILURES, "more damaged image"))
    return FolderIndex(
        train=splits[0],
        test=splits[1] if len(splits) > 1 else [],
        channels=survey.channels,
        value_range=survey.find_range(str(path)),
        left_out=tuple(left_out),
    )


def add_labels(index: FolderIndex, path: str | Path) -> FolderIndex:
    """Returns what `index_folder` would with ``labels``, without decoding the images again."""
    files = _list_files(Path(path).expanduser().absolute(), has_labels=True)
    pages = {image.page for image in (*index.train, *index.test)}
    splits = [_list_images(files, split) for split in range(len(files.splits))]
    train, *tests = ([image for image in images if image.page in pages] for images in splits)
    return replace(index, train=train, test=tests[0] if tests else [])


def _list_files(root: Path, has_labels: bool) -> ImageFiles:
    if not root.is_dir():
        problem = "is a file" if root.exists() else "does not exist"
        raise DanceError(f"{root} {problem}; give a folder of images")
    files = list_site_files(scan_folder(os.fspath(root)), has_labels=has_labels)
    if not has_labels:
        return files
    files = apply_label_tables(root, files, None)
    if files.labels[0] is None:
        raise DanceError(
            f"{root}: the images have no classes; put each into a subfolder of its class, add a table with "
            "the columns `file` and `label`, or train without --labels"
        )
    return files


def _list_images(files: ImageFiles, split: int) -> list[IndexedImage]:
    labels = files.labels[split]
    images = []
    for row, file in enumerate(files.splits[split]):
        name = ""
        if labels is not None:
            name = files.class_names[labels[row]] if files.class_names else str(labels[row])
        # Sites compare these names, and their systems may encode accents and spaces differently.
        name = " ".join(clean_label(name).split())
        images += [IndexedImage(page, name) for page in list_pages(file)]
    return images


def _read_any_depth(page: Page, fit: Fit) -> DecodedPage | PageFailure:
    """Colours of 16 bits are read by their upper byte, whatever range the grey images have."""
    result = read_page(page, fit)
    if isinstance(result, PageFailure) and fit.value_range is not None:
        return read_page(page, replace(fit, value_range=None))
    return result


class _Survey:
    """Collects what must be known of all images before any can be converted."""

    def __init__(self, value_range: tuple[float, float] | None) -> None:
        self.channels = 1
        self.failures: list[str] = []
        self._fit = Fit(size=_CHECK_SIDE, value_range=value_range)
        self._has_deep_images = False
        self._byte_stats = PixelStats()
        self._deep_stats = PixelStats()

    def keep_readable(self, images: Sequence[IndexedImage]) -> list[IndexedImage]:
        readable = []
        results = map_in_threads(partial(_read_any_depth, fit=self._fit), (image.page for image in images))
        for image, result in track_progress(
            zip(images, results, strict=True), len(images), "checking images"
        ):
            if isinstance(result, PageFailure):
                self.failures.append(result.message)
            else:
                self._add(result.image)
                readable.append(image)
        return readable

    def _add(self, image: FittedImage) -> None:
        if (image.pixels != image.pixels[..., :1]).any():  # grey scans are often saved as RGB
            self.channels = 3
        is_deep = image.pixels.dtype != np.uint8
        self._has_deep_images |= is_deep
        if image.stats is not None:
            stats = self._deep_stats if is_deep else self._byte_stats
            stats.merge(image.stats)

    def find_range(self, origin: str) -> tuple[float, float] | None:
        infer_range(self._byte_stats, origin)  # raises if the 8-bit images are nearly black
        if not self._has_deep_images:
            return self._fit.range_of_bytes
        return self._fit.value_range or infer_range(self._deep_stats, origin)


class FolderDataset:
    """A map-style Dataset of pairs: an image (channels, size, size) in [-1, 1], and the number of its class.

    It keeps up to 32 MiB of converted images, and decodes the others each time.

    Args:
        images: A split of a `FolderIndex`, or a part of one.
        fit: The size and the channels to convert to, and the index's ``value_range``.
        class_names: The classes in the order of their numbers. Images of other classes, or of none, get 0.

    Example::

        fit = dance.data.Fit(size=256, channels=index.channels, value_range=index.value_range)
        loader = DataLoader(dance.data.FolderDataset(index.train, fit, index.class_names), 16, shuffle=True)
    """

    def __init__(self, images: Sequence[IndexedImage], fit: Fit, class_names: Sequence[str] = ()) -> None:
        self._images = images
        self._fit = fit
        self._labels = {name: label for label, name in enumerate(class_names)}
        self._cache: dict[Page, FittedImage] = {}

    def __len__(self) -> int:
        return len(self._images)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        import torch

        page, class_name = self._images[index]
        image = self._cache.get(page) or self._read(page)
        pixels = normalize(image.pixels, BYTES) if image.pixels.dtype == np.uint8 else image.pixels.copy()
        tensor = torch.from_numpy(-pixels if image.is_inverted else pixels).permute(2, 0, 1)
        return tensor.expand(self._fit.channels or -1, -1, -1), self._labels.get(class_name, 0)

    def _read(self, page: Page) -> FittedImage:
        with allow_large_images():
            result = _read_any_depth(page, self._fit)
        if isinstance(result, PageFailure):
            raise DanceError(f"{result.message}, and start again")
        image = result.image
        if image.pixels.dtype != np.uint8 and image.stats is not None:
            raise ValueError(f"{page.path} has more than 8 bits; pass Fit(value_range=index.value_range)")
        if len(self._cache) * image.pixels.nbytes < _CACHE_NBYTES:
            self._cache[page] = image
        return image
