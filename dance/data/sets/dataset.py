"""Reads datasets of torch, torchvision and Hugging Face, and arrays in memory, into an `ImageData`.

Datasets and their items are recognized by their attributes, so that none of these libraries is required.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.progress import track_progress
from dance.data.common.images import ImageData
from dance.data.common.key_names import SPLITS, find_image_key, find_label_key, find_split
from dance.data.common.picture import Fit, as_array, fit_image, import_pillow
from dance.data.sets.arrays import collect_arrays, from_arrays
from dance.data.sets.pixels import MIN_SIDE, ImageCollector

_LOG = logging.getLogger("dance.data")
_ATTACH = "dance.gan.attach (docs/ac_gan.md)"
# This many items are read twice to detect random transforms. One that changes a fifth of all items is missed
# once in a thousand datasets.
_NUM_REREAD_ITEMS = 32


def from_dataset(
    dataset: Any,
    test: Any = None,
    *,
    name: str = "dataset",
    value_range: tuple[float, float] | None = None,
    fit: Fit | None = None,
) -> ImageData:
    """Reads a map-style dataset into memory, once. It warns of random transforms, and of paired images.

    Args:
        dataset: A dataset whose items are images, (image, label, ...) or dicts with an image and optionally a
            label; a dict of datasets (train, test); or arrays, alone, as (images, labels) or in a dict. An
            image is a PIL image, an (h, w) or (h, w, c) array, or a (c, h, w) tensor.
        test: The test split.
        name: Name of the dataset.
        value_range: The (black, white) values of images of over 8 bits; none may be outside. None infers it.
        fit: Size, channels and range to convert to.

    Returns:
        The images and labels.

    Raises:
        ValueError: An item is invalid; the message names the first.

    Example:
        >>> data = dance.data.from_dataset(torch.rand(100, 1, 28, 28))
    """
    fit = fit or Fit()
    if value_range is not None:
        fit = replace(fit, value_range=value_range, exact=True)
    if hasattr(dataset, "iloc"):  # a pandas DataFrame, such as one read from a Hugging Face Parquet file
        dataset = dataset.to_dict("records")

    train_arrays = _get_arrays(dataset)
    if train_arrays is not None:
        if test is None:
            return from_arrays(name, name, collect_arrays(name, train_arrays), fit)
        test_arrays = _get_arrays(test)
        if test_arrays is not None:
            return from_arrays(name, name, collect_arrays(name, (train_arrays, test_arrays)), fit)

    left_out: list[str] = []
    if isinstance(dataset, Mapping):
        dataset, test, left_out = _select_splits(dataset, test, name)
    splits = {name: dataset}
    if test is not None:
        splits[f"{name} (test)"] = test
    for split_name, split in splits.items():
        _check_dataset(split_name, split)
    return _read_items(name, splits, fit, left_out)


def _read_items(name: str, splits: Mapping[str, Any], fit: Fit, left_out: list[str]) -> ImageData:
    """Reads all items of the splits, of which `splits[name]` is the train split.

    `left_out` describes the data that is not used; further images in the items are added to it.
    """
    collector = ImageCollector(name, fit, [len(split) for split in splits.values()])
    labels_by_split: dict[str, list[object]] = {split_name: [] for split_name in splits}
    positions: list[tuple[str, int]] = []
    for split_name, split in splits.items():
        positions.extend((split_name, index) for index in range(len(split)))

    first_images = []
    for split_name, index in track_progress(positions, len(positions), "reading the dataset"):
        origin = f"{split_name}, item {index}"
        try:
            item = splits[split_name][index]
            image, label = split_image_and_label(item)
            fitted_image = fit_image(image, fit)
        except ValueError as error:
            raise ValueError(f"{origin}: {error}") from error
        except Exception as error:  # A dataset, its transforms and pillow may raise any exception.
            raise ValueError(f"{origin}: {type(error).__name__}: {error}") from error
        collector.add(origin, fitted_image)
        if split_name == name and index < _NUM_REREAD_ITEMS:
            first_images.append(fitted_image.pixels.copy())
        if split_name == name and index == 0:
            left_out.extend(_warn_of_other_images(name, item))
        labels = labels_by_split[split_name]
        if label is not None:
            labels.append(as_array(label).copy() if _is_array(label) else label)  # it may reuse a buffer
        if labels and len(labels) != index + 1:
            raise ValueError(f"{origin}: every item must have a label, or none")

    _warn_of_random_transforms(name, splits[name], first_images, fit)
    try:
        all_labels, class_names = _join_labels(splits, labels_by_split)
    except ValueError as error:
        return collector.build_dataset(name, [None] * len(splits), left_out=[*left_out, f"labels ({error})"])
    return collector.build_dataset(name, all_labels, class_names=class_names, left_out=left_out)


def _join_labels(
    splits: Mapping[str, Any], labels_by_split: Mapping[str, list[object]]
) -> tuple[list[list[object] | None], tuple[str, ...]]:
    """Returns each split's labels, if it has any, and their names. Raises ValueError for ambiguous ones."""
    from dance.data.sets.dataset_labels import LabelReader  # it needs torch

    all_labels: list[list[object] | None] = []
    class_names: tuple[str, ...] = ()
    for split_name, split in splits.items():
        reader = LabelReader(split, class_names)
        labels = [reader.read(row, label) for row, label in enumerate(labels_by_split[split_name])]
        if any(isinstance(label, str) for label in labels):
            labels = list(map(reader.name, labels))
        all_labels.append(labels or None)
        class_names = reader.names
    return all_labels, class_names


def _warn_of_random_transforms(name: str, dataset: Any, first_images: list[NDArray[Any]], fit: Fit) -> None:
    """Reads the first items again, and warns if one differs from its first reading."""
    for index, pixels in enumerate(first_images):
        image, _ = split_image_and_label(dataset[index])
        if not np.array_equal(pixels, fit_image(image, fit).pixels):
            _LOG.warning(
                f"warning: {name} has random transforms, but is read only once, so every image keeps its "
                "first draw; to augment in every step use --mirror or --augment, or your DataLoader with "
                f"{_ATTACH}"
            )
            return


def _warn_of_other_images(name: str, item: object) -> list[str]:
    """Warns if an item has several images. For a dict, it returns descriptions of those that are left out."""
    keys = _find_other_images(item)
    if keys:
        _LOG.warning(
            f"warning: {name}: items have several images, and {', '.join(keys)} is left out; to train "
            f"on pairs of images use {_ATTACH}"
        )
    if isinstance(item, Mapping):
        return [f"{key} of each item" for key in keys]
    return []


def split_image_and_label(item: Any) -> tuple[object, object]:
    """Returns the image and the label of a dict, a sequence or a bare image. The label may be None."""
    image = item
    label = None
    if isinstance(item, Mapping) and not _is_undecoded_image(item):
        image_key = find_image_key(item)
        label_key = find_label_key(item)
        if image_key is None:
            raise ValueError(f"no image among {', '.join(map(str, item)) or 'nothing'}; call it 'image'")
        image = item[image_key]
        if label_key is not None:
            label = item[label_key]
    elif isinstance(item, (tuple, list)) and item:
        image = item[0]
        if len(item) > 1:
            label = item[1]
    if _is_undecoded_image(image):
        file = io.BytesIO(image["bytes"]) if image.get("bytes") else image["path"]
        image = import_pillow().open(file)
    return image, label


def _find_other_images(item: object) -> list[str]:
    """Returns the names of an item's images besides the main one, such as masks."""
    other_fields = {}
    if isinstance(item, Mapping) and not _is_undecoded_image(item):
        image_key = find_image_key(item)
        other_fields = {repr(key): value for key, value in item.items() if key != image_key}
    elif isinstance(item, (tuple, list)):
        other_fields = {f"element {index}": item[index] for index in range(1, len(item))}
    return [key for key, value in other_fields.items() if looks_like_image(value)]


def looks_like_image(value: Any) -> bool:
    """Returns whether this is a PIL image, an undecoded image, or an array of at least 8 x 8."""
    if hasattr(value, "getexif") or _is_undecoded_image(value):
        return True
    if not _is_array(value):
        return False
    long_sides = [side for side in value.shape if side >= MIN_SIDE]
    return len(long_sides) >= 2


def _is_undecoded_image(image: object) -> bool:
    """Returns whether this is Hugging Face's undecoded form, a dict with the bytes of a file or its path."""
    return isinstance(image, Mapping) and ("bytes" in image or "path" in image)


def _get_arrays(dataset: Any) -> object | None:
    """Returns the array of all images, or the tuple or dict that has it; None for a dataset of items."""
    content: Any = getattr(dataset, "tensors", dataset)  # unwraps a TensorDataset
    return content if _holds_stacked_images(content) else None


def _holds_stacked_images(content: Any) -> bool:
    """Returns whether this is an array of many images, a dict of arrays, or a tuple (images, labels, ...)."""
    if _is_array(content):
        return len(content.shape) > 2
    leaves = _flatten(content)
    if not leaves or not all(map(_is_array, leaves)):
        return False
    if isinstance(content, Mapping):
        return True
    if len(leaves) < 2:
        return False
    # Unlike a second image, labels have one entry per image and fewer dimensions, at most two.
    images_shape = leaves[0].shape
    labels_shape = leaves[1].shape
    has_same_length: bool = images_shape[:1] == labels_shape[:1]
    return has_same_length and len(labels_shape) <= 2 and len(labels_shape) < len(images_shape)


def _flatten(value: object) -> list[Any]:
    """Returns the leaves of nested tuples and mappings. A list is a leaf."""
    if isinstance(value, Mapping):
        value = tuple(value.values())
    if not isinstance(value, tuple):
        return [value]
    leaves = []
    for item in value:
        leaves.extend(_flatten(item))
    return leaves


def _select_splits(datasets: Mapping[Any, Any], test: Any, name: str) -> tuple[Any, Any, list[str]]:
    """Returns the train and test split of a dict of datasets, and descriptions of the unused splits.

    `test` takes precedence over the dict's test split. If no key names a split, the first dataset is used.
    """
    if not datasets:
        raise ValueError(f"{name}: the dataset is empty")
    key_by_split: dict[str | None, object] = {}
    for key in datasets:
        key_by_split.setdefault(find_split(str(key)), key)
    keys = [key_by_split[split] for split in SPLITS if split in key_by_split]
    train_key = keys[0] if keys else next(iter(datasets))
    used_keys = [train_key]
    if test is None and len(keys) > 1:
        test = datasets[keys[1]]
        used_keys.append(keys[1])
    left_out = [f"{key} ({len(datasets[key]):,} items)" for key in datasets if key not in used_keys]
    return datasets[train_key], test, left_out


def _is_array(value: object) -> bool:
    return hasattr(value, "dtype") and hasattr(value, "shape")


def _check_dataset(name: str, dataset: Any) -> None:
    """Raises ValueError unless this is a map-style dataset with at least one item."""
    from torch.utils.data import DataLoader, IterableDataset

    if isinstance(dataset, (str, bytes)) or hasattr(dataset, "__fspath__"):
        raise ValueError(f"{name}: {dataset!r} is a path; use it as RunConfig(data=...) or dance.data.load")
    if isinstance(dataset, DataLoader):
        raise ValueError(
            f"{name}: a DataLoader gives batches; give its dataset, loader.dataset, or a Subset if its "
            f"sampler selects items; to keep the loader use {_ATTACH}"
        )
    has_items = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
    if isinstance(dataset, IterableDataset) or not has_items:
        raise ValueError(
            f"{name}: {type(dataset).__name__} cannot be indexed, and may never end; pass as many items as "
            "you want in a list: list(itertools.islice(dataset, 10_000))"
        )
    if not len(dataset):
        raise ValueError(f"{name}: the dataset is empty")
