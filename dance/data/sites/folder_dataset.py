"""The images and masks of a `FolderIndex`, converted on demand."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dance.data.common.class_names import match_spellings
from dance.data.common.pages import Page, PageFailure, allow_large_images
from dance.data.common.picture import Fit, FittedImage
from dance.data.common.reading import reading
from dance.data.common.value_range import BYTES, normalize
from dance.data.scans.formats import find_reader, ignore_flaws
from dance.data.scans.slices import Slice, fit_plane
from dance.data.scans.spill import Spill
from dance.data.scans.survey import describe_damage
from dance.data.sites import migration
from dance.data.sites.folder_index import FolderIndex, IndexedImage
from dance.data.sites.mask_pixels import fit_mask, read_masks
from dance.data.sites.picture_survey import read_picture
from dance.data.sites.structures import paint_structures
from dance.errors import DanceError

if TYPE_CHECKING:
    from torch import Tensor

_CACHE_NBYTES = 1 << 25
_INT16_SCALE = np.float32(32767)


class FolderDataset:
    """A map-style Dataset of pairs: an image (channels, size, size) in [-1, 1], and the number of its class.

    It keeps up to 32 MiB of converted pictures, and decodes the others each time. A DICOM or NIfTI file is
    decoded once, and its converted slices are kept in a temporary file.

    Volumes are cut axially, or across their thick slices, and one volume at a time is in memory. The
    percentiles of a DICOM series are those of seven slices. A radiograph is turned so that the head is up,
    and MONOCHROME1 is inverted.

    Args:
        images: A split of a `FolderIndex`, or a part of one.
        fit: The size and the channels to convert to, and the index's ``value_range``.
        class_names: The classes in the order of their numbers. To give real images the labels of
            samples, pass the generator's ``class_names``. Without any, all images get 0.

    Raises:
        ValueError: An image has none of these classes.

    Example::

        fit = dance.data.Fit(size=256, channels=index.channels, value_range=index.value_range)
        loader = DataLoader(dance.data.FolderDataset(index.train, fit, index.class_names), 16, shuffle=True)
    """

    def __init__(self, images: Sequence[IndexedImage], fit: Fit, class_names: Sequence[str] = ()) -> None:
        self._images = images
        self._reader = ImageReader([page for page, _ in images], fit)
        self._channels = fit.channels or -1
        self._labels = _number_classes({image.class_name for image in images}, class_names)

    __setstate__ = migration.load_dataset

    def __len__(self) -> int:
        return len(self._images)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        import torch

        page, class_name = self._images[index]
        tensor = torch.from_numpy(self._reader.read(page)).permute(2, 0, 1)
        return tensor.expand(self._channels, -1, -1), self._labels.get(class_name, 0)


def _number_classes(own_names: set[str], class_names: Sequence[str]) -> dict[str, int]:
    """Matches spellings as a run does."""
    if not class_names:
        return {}
    spellings = match_spellings(own_names, class_names)
    if unknown_names := own_names - spellings.keys():
        kind = f"of the class {max(unknown_names)!r}" if any(unknown_names) else "without a class"
        raise ValueError(
            f"class_names: {list(class_names)!r:.200} gives no label to images {kind}; add their class, "
            "leave them out, or pass no class_names"
        )
    numbers = {name: number for number, name in enumerate(class_names)}
    return {name: numbers[spelling] for name, spelling in spellings.items()}


class ImageReader:
    """Converts any of these pages and slices to float32 (height, width, 1 or 3) in [-1, 1]."""

    def __init__(self, pages: Sequence[Page | Slice], fit: Fit) -> None:
        self._fit = fit
        self._cache: dict[Page, FittedImage] = {}
        self._spill = Spill()
        self._slices: defaultdict[str, set[Slice]] = defaultdict(set)  # by file
        for page in pages:
            if isinstance(page, Slice):
                self._slices[page.path].add(page)

    def read(self, page: Page | Slice) -> NDArray[np.float32]:
        """Raises DanceError for a file that is damaged, or has changed."""
        if isinstance(page, Slice):
            if page not in self._spill:
                self._convert_scan(page)
            stored = self._spill.get(page)
            return normalize(stored, BYTES) if stored.dtype == np.uint8 else stored / _INT16_SCALE
        image = self._cache.get(page) or self._read_picture(page)
        pixels = normalize(image.pixels, BYTES) if image.pixels.dtype == np.uint8 else image.pixels.copy()
        return -pixels if image.is_inverted else pixels

    def _read_picture(self, page: Page) -> FittedImage:
        with allow_large_images():
            result = read_picture(page, self._fit)
        if isinstance(result, PageFailure):
            raise DanceError(f"{result.message}, and start again")
        image = result.image
        if image.pixels.dtype != np.uint8 and image.stats is not None:
            raise ValueError(f"{page.path} has more than 8 bits; pass Fit(value_range=index.value_range)")
        if len(self._cache) * image.pixels.nbytes < _CACHE_NBYTES:
            self._cache[page] = image
        return image

    def _convert_scan(self, first: Slice) -> None:
        slices = sorted(self._slices[first.path])
        try:
            with ignore_flaws():
                numbers = [each.number for each in slices]
                planes = find_reader(first.path).read_planes(first.path, numbers, first.channel)
                for each, plane in zip(slices, planes, strict=True):
                    self._spill.put(each, _compact(fit_plane(plane, each, self._fit).pixels))
        except DanceError:
            raise
        except Exception as error:  # the readers may raise any exception for a damaged file
            raise DanceError(f"{describe_damage(first.path, error)}, and start again") from error


def _compact(pixels: NDArray[Any]) -> NDArray[Any]:
    return pixels if pixels.dtype == np.uint8 else np.rint(pixels * _INT16_SCALE).astype(np.int16)


class MaskReader:
    """Gives any of these pages its mask: the class of each converted pixel, as uint8 (height, width).

    Pixels that nobody has annotated get ``ignored``.
    """

    def __init__(self, pages: Sequence[Page | Slice], index: FolderIndex, fit: Fit, ignored: int = 0) -> None:
        self._index = index
        self._fit = fit
        self._spill = Spill()
        self._numbers: defaultdict[str, set[int]] = defaultdict(set)  # by file
        for page in pages:
            self._numbers[page.path].add(page.number)
        self._codes = np.array(sorted({0, *index.mask_classes}))
        self._classes = np.array([index.mask_classes.get(code, 0) for code in self._codes.tolist()], np.uint8)
        are_ignored = np.isin(self._codes, list(index.ignored_codes))
        self._background = int(self._codes[(self._classes + are_ignored).argmin()])
        self._classes[are_ignored] = ignored

    def read(self, page: Page | Slice) -> NDArray[np.uint8] | None:
        """Returns None for an image without a mask. Raises DanceError for a file that has changed."""
        if not self._index.has_mask(page):
            return None
        if page[:2] not in self._spill:
            self._convert(page)
        return self._spill.get(page[:2])

    def _convert(self, page: Page | Slice) -> None:
        path = self._index.masks[page.path]
        with reading(path, "restore it, and start again"), allow_large_images(), ignore_flaws():
            is_scan = isinstance(page, Slice)
            if page.path in self._index.outlines:
                outlines = self._index.outlines[page.path]
                planes = paint_structures(outlines, page.path, self._index.mask_names, is_scan=is_scan)
            else:
                planes = read_masks(path, page.path, is_scan=is_scan)
            for number, codes in planes:
                if number in self._numbers[page.path]:
                    rows = np.searchsorted(self._codes, fit_mask(codes, self._fit, self._background))
                    self._spill.put((page.path, number), self._classes[rows])
