"""Datasets of torch, torchvision and Hugging Face, and arrays in memory, as an ImageData."""

from __future__ import annotations

import io
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from dance.data.arrays import from_arrays, image_key, label_key, named, part_of
from dance.data.images import ImageData
from dance.data.picture import Fit, Fitted, as_array, fitted, pillow
from dance.data.pixels import PictureSet
from dance.data.reading import with_bar

_LOG = logging.getLogger("dance.data")
_ATTACH = "dance.gan.attach (docs/own_gan.md)"
_READ_AGAIN = 32  # items; a transform that changes a fifth of them is missed once in a thousand datasets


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
    arrays = _arrays(dataset)
    if arrays is not None and (test is None or _arrays(test) is not None):
        both = arrays if test is None else (arrays, _arrays(test))
        return from_arrays(name, name, named(name, both), fit)
    left_out: list[str] = []
    if isinstance(dataset, Mapping):
        dataset, test, left_out = _parts(dataset, test, name)
    sources = {name: dataset} if test is None else {name: dataset, f"{name} (test)": test}
    for where, source in sources.items():
        _check(where, source)
    pictures = PictureSet(name, fit, [len(source) for source in sources.values()])
    labels: dict[str, list[Any]] = {where: [] for where in sources}
    places = [(where, index) for where, source in sources.items() for index in range(len(source))]
    first: list[Fitted] = []
    for where, index in with_bar(places, len(places), "reading the dataset"):
        item, known = f"{where}, item {index}", labels[where]
        try:
            image, label = _divided(given := sources[where][index])
            picture = fitted(image, fit)
        except Exception as error:  # whatever a dataset, its transforms or pillow raise for an item
            kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
            raise ValueError(f"{item}: {kind}{error}") from error
        pictures.put(item, picture)
        if where == name and index < _READ_AGAIN:
            first.append(replace(picture, pixels=picture.pixels.copy()))
        if where == name and index == 0 and (others := _other_images(given)):
            left_out += [f"{key} of each item" for key in others if isinstance(given, Mapping)]
            _LOG.warning(
                f"warning: {name}: items have several images, and {', '.join(others)} is left out; to train "
                f"on pairs of images use {_ATTACH}"
            )
        if label is not None:
            known.append(_plain(label))
        if known and len(known) <= index:
            raise ValueError(f"{item}: every item must have a label, or none")
    again = (fitted(_divided(dataset[index])[0], fit) for index in range(len(first)))
    if not all(np.array_equal(one.pixels, other.pixels) for one, other in zip(first, again, strict=True)):
        _LOG.warning(
            f"warning: {name} has random transforms, but is read only once, so every image keeps its first "
            f"draw; to augment in every step use --mirror or --augment, or your DataLoader with {_ATTACH}"
        )
    known_labels = [known or None for known in labels.values()]
    return pictures.data(name, known_labels, class_names=_class_names(dataset), left_out=left_out)


def _divided(item: Any) -> tuple[Any, Any]:
    """Returns image and label of an item; None: it has no label."""
    if isinstance(item, Mapping) and not _is_file(item):
        image, label = image_key(item), label_key(item)
        if image is None:
            raise ValueError(f"no image among {', '.join(map(str, item)) or 'nothing'}; call it 'image'")
        item = (item[image], None if label is None else item[label])
    image, label = (*item, None)[:2] if isinstance(item, (tuple, list)) and item else (item, None)
    if _is_file(image):
        image = pillow().open(io.BytesIO(image["bytes"]) if image.get("bytes") else image["path"])
    return image, label


def _other_images(item: Any) -> list[str]:
    """Returns the names of an item's further images, such as masks, which are at least 8 x 8."""
    others: dict[str, Any] = {}
    if isinstance(item, Mapping) and not _is_file(item):
        others = {repr(key): value for key, value in item.items() if key != image_key(item)}
    elif isinstance(item, (tuple, list)):
        others = {f"element {place}": value for place, value in enumerate(item) if place}
    return [
        key
        for key, value in others.items()
        if hasattr(value, "getexif")
        or _is_file(value)
        or (_is_array(value) and sum(side >= 8 for side in value.shape) > 1)
    ]


def _is_file(image: Any) -> bool:
    """Returns whether this is Hugging Face's undecoded form, a dict with the bytes of a file or its path."""
    return isinstance(image, Mapping) and not {"bytes", "path"}.isdisjoint(image)


def _plain(label: Any) -> Any:
    """Returns the number or text of a tensor or array with one element."""
    if not _is_array(label):
        return label
    label = as_array(label)
    return label.item() if label.size == 1 else label


def _arrays(value: Any) -> Any:
    """Returns arrays of all images, and perhaps labels, for `named`; None where `value` is a set of items."""
    value = getattr(value, "tensors", value)  # of a TensorDataset
    if _is_array(value):
        return value if len(value.shape) > 2 else None
    leaves = _leaves(value)
    if len(leaves) < 2 or not all(map(_is_array, leaves)):
        return value if isinstance(value, Mapping) and len(leaves) == 1 and _is_array(leaves[0]) else None
    # A tuple of single images is a set of items.
    images, labels = leaves[0].shape, leaves[1].shape
    if isinstance(value, Mapping) or (images[:1] == labels[:1] and len(labels) < min(3, len(images))):
        return value
    return None


def _leaves(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        value = tuple(value.values())
    return [leaf for part in value for leaf in _leaves(part)] if isinstance(value, tuple) else [value]


def _is_array(value: Any) -> bool:
    return hasattr(value, "dtype") and hasattr(value, "shape")


def _parts(datasets: Mapping[Any, Any], test: Any, name: str) -> tuple[Any, Any, list[str]]:
    """Returns train and test split of a dict of Datasets, and descriptions of the unused splits."""
    found: dict[str, Any] = {}
    for key in datasets:
        found.setdefault(part_of(str(key)) or f"other {key}", key)
    order = [found[part] for part in ("train", "test", "val") if part in found] or list(datasets)[:1]
    if not order:
        raise ValueError(f"{name}: the dataset is empty")
    taken = order[:1] if test is not None else order[:2]
    left_out = [f"{key} ({len(datasets[key]):,} items)" for key in datasets if key not in taken]
    return datasets[taken[0]], datasets[taken[1]] if len(taken) > 1 else test, left_out


def _check(where: str, source: Any) -> None:
    from torch.utils.data import DataLoader, IterableDataset

    if isinstance(source, (str, bytes)) or hasattr(source, "__fspath__"):
        raise ValueError(f"{where}: {source!r} is a path; use it as RunConfig(data=...) or dance.data.load")
    if isinstance(source, DataLoader):
        raise ValueError(
            f"{where}: a DataLoader gives batches; give its dataset, loader.dataset, or a Subset if its "
            f"sampler selects items; to keep the loader use {_ATTACH}"
        )
    has_items = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    if isinstance(source, IterableDataset) or not has_items:
        raise ValueError(
            f"{where}: {type(source).__name__} cannot be indexed, and may never end; pass as many items as "
            "you want in a list: list(itertools.islice(dataset, 10_000))"
        )
    if not len(source):
        raise ValueError(f"{where}: the dataset is empty")


def _class_names(source: Any) -> tuple[str, ...]:
    """Returns torchvision's (classes) or Hugging Face's (features) names of the labels 0, 1, ...; or ()."""
    from torch.utils.data import ConcatDataset, Subset

    if isinstance(source, Subset):
        return _class_names(source.dataset)
    if isinstance(source, ConcatDataset):
        names = {_class_names(dataset) for dataset in source.datasets}
        return names.pop() if len(names) == 1 else ()
    if getattr(source, "target_transform", None) is not None:
        return ()  # the transformed labels no longer match the names
    classes = getattr(source, "classes", None)
    features = getattr(source, "features", None)
    if isinstance(features, Mapping):
        classes = getattr(features.get(label_key(features)), "names", None)
    if not isinstance(classes, (list, tuple)):
        return ()
    return tuple(", ".join(name) if isinstance(name, tuple) else str(name) for name in classes)
