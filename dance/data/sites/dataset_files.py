"""Writes a Dataset or arrays as pictures with a table, which the processes of `dance fit` can read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.files import explain_write_errors, write_file
from dance.base.progress import track_progress
from dance.data.common.picture import Fit, FittedImage, as_array, fit_image, import_pillow
from dance.data.common.value_range import BYTES, PixelStats, infer_range, normalize
from dance.data.sets.dataset import looks_like_image, split_image_and_label
from dance.data.sets.dataset_labels import LabelReader
from dance.data.sites.site_table import format_site_table
from dance.data.sites.structures import Outline
from dance.data.sites.table_rows import Row

_MASK_KEYS = ("mask", "masks", "segmentation", "annotation")
_RANGES_OF_BYTES = (BYTES, (0.0, 1.0), (-1.0, 1.0))
_PALETTE = bytes(level for level in range(256) for _ in range(3))


@dataclass(frozen=True)
class _Item:
    image: FittedImage
    label: object
    mask: NDArray[np.uint8] | None
    patient: str


@dataclass(frozen=True)
class _Columns:
    """Arrays of images, labels and masks, as a Dataset."""

    columns: Sequence[Any]

    def __len__(self) -> int:
        return len(self.columns[0])

    def __getitem__(self, row: int) -> tuple[object, ...]:
        return tuple(column[row] for column in self.columns)


def write_dataset(
    name: str, source: Any, folder: Path, value_range: tuple[float, float] | None, *, needs_labels: bool
) -> bool:
    """Writes ``folder``/table.csv. Returns whether the files still need the range. Raises ValueError."""
    dataset = _open(name, source)
    labels = LabelReader(dataset)
    if _read_item(name, dataset, 0).image.pixels.dtype != np.uint8 and value_range is None:
        stats = PixelStats()
        for item in _read_items(name, dataset, "measuring"):
            stats.merge(item.image.stats or PixelStats())
        value_range = infer_range(stats, name)
    rows = []
    needs_range = False
    for number, item in enumerate(_read_items(name, dataset, "writing")):
        pixels = item.image.pixels
        if (
            pixels.dtype != np.uint8
            and value_range
            and (pixels.shape[2] == 3 or value_range in _RANGES_OF_BYTES)
        ):
            pixels = np.rint(127.5 * (normalize(pixels, value_range) + 1)).astype(np.uint8)
        if pixels.dtype != np.uint8 and value_range is None:
            raise ValueError(
                f"{name}, item {number}: it has more than 8 bits, unlike item 0; convert all alike"
            )
        if pixels.dtype != np.uint8 and item.image.stats is not None and item.image.stats.is_integer:
            pixels = pixels.astype(np.int32)
        needs_range |= pixels.dtype != np.uint8
        file = f"{number:07d}.png" if pixels.dtype == np.uint8 else f"{number:07d}.tif"
        _save(pixels[..., 0] if pixels.shape[2] == 1 else pixels, folder / file)
        masks = ()
        if item.mask is not None:
            masks = (Outline(f"{number:07d}-mask.png"),)  # type: ignore[assignment]
            _save(item.mask, folder / f"{number:07d}-mask.png", _PALETTE)
        try:
            class_name = _name_class(labels, number, item.label)
        except ValueError as error:
            if needs_labels:
                raise ValueError(f"{name}, {error}") from error
            class_name = ""
        rows.append(Row(path=file, class_name=class_name, patient=item.patient, masks=masks))
    write_file(folder / "table.csv", format_site_table(rows))
    return needs_range


def _name_class(labels: LabelReader, row: int, label: object) -> str:
    """Returns "" for a label that is absent or empty. Raises ValueError for one that is not one class."""
    value = labels.name(labels.read(row, label))
    if value is None or (isinstance(value, np.ndarray) and not value.size):
        return ""
    if not isinstance(value, int | str):
        raise ValueError(
            f"item {row}: its label is {label!r:.40}; expected one class: a number, a one-hot row or a name"
        )
    return str(value)


def _open(name: str, source: Any) -> Any:
    if isinstance(source, tuple) and source and hasattr(source[0], "shape"):
        lengths = [len(column) for column in source]
        if len(set(lengths)) > 1:
            raise ValueError(
                f"{name}: its arrays have the lengths {lengths}; give each image one entry in each"
            )
        source = _Columns(source)
    if isinstance(source, Mapping) or not (hasattr(source, "__getitem__") and hasattr(source, "__len__")):
        raise ValueError(
            f"{name}: expected a folder, a table, a map-style Dataset, or arrays such as (images, labels); "
            f"got a {type(source).__name__}" + ("; pass its .dataset" if hasattr(source, "dataset") else "")
        )
    if not len(source):
        raise ValueError(f"{name}: it has no images")
    return source


def _read_items(name: str, dataset: Any, verb: str) -> Iterator[_Item]:
    for row in track_progress(range(len(dataset)), len(dataset), f"{verb} {name}"):
        yield _read_item(name, dataset, row)


def _read_item(name: str, dataset: Any, row: int) -> _Item:
    try:
        item = dataset[row]
        image, label = split_image_and_label(item)
        fields = list(item[1:]) if isinstance(item, (tuple, list)) else [label]
        patient = ""
        if isinstance(item, Mapping):
            fields += [item[key] for key in _MASK_KEYS if key in item]
            patient = str(as_array(item.get("patient", "")).squeeze().tolist())
        mask = next(filter(looks_like_image, fields), None)
        label = next((field for field in fields if not looks_like_image(field)), None)
        return _Item(fit_image(image, Fit()), label, None if mask is None else _convert_mask(mask), patient)
    except Exception as error:  # a Dataset and its transforms may raise any exception
        cause = error if isinstance(error, ValueError) else f"{type(error).__name__}: {error}"
        raise ValueError(f"{name}, item {row}: {cause}") from error


def _convert_mask(mask: Any) -> NDArray[np.uint8]:
    values = np.squeeze(as_array(mask))
    classes: NDArray[np.uint8] = values.astype(np.uint8)
    if values.ndim != 2 or not np.array_equal(values, classes):
        raise ValueError(
            f"its mask has the shape {values.shape} and values from {values.min()} to {values.max()}; "
            "expected (height, width), with the classes 0 to 254, and 255 for pixels to ignore"
        )
    return classes


def _save(pixels: NDArray[Any], path: Path, palette: bytes | None = None) -> None:
    picture = import_pillow().fromarray(np.ascontiguousarray(pixels))
    if palette is not None:
        picture.putpalette(palette)
    with explain_write_errors(path):
        path.parent.mkdir(exist_ok=True)
        picture.save(path, compress_level=1)
