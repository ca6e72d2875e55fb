"""Builds a dataset from arrays, whose names or order tell images, labels and splits apart.

Unnamed arrays are called arr_0, arr_1, ..., as by `numpy.savez`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import ImageData
from dance.data.common.key_names import (
    SPLITS,
    decode_key,
    find_split,
    means_class_names,
    means_images,
    means_labels,
    remove_split,
)
from dance.data.common.picture import Fit
from dance.data.sets.pixels import StoredArray, collect_images, wrap_array
from dance.errors import DanceError

# A longer list of arrays of one shape is read as a list of single images.
_MAX_SEPARATE_ARRAYS = 4
_MAX_ARRAYS_IN_ERROR = 5
_DEFAULT_NAME = re.compile(r"arr_\d+")


class _SplitKeys(NamedTuple):
    """The names of the arrays of one split."""

    images: str
    labels: str | None


def collect_arrays(origin: str, value: object, prefix: str = "") -> dict[str, StoredArray]:
    """Returns the arrays in nested mappings and sequences by name. A list of numbers is one array.

    A name consists of the keys that lead to the array, such as "train images"; `prefix` has those that lead
    to `value`. Scalars are skipped.
    """
    if isinstance(value, Mapping):
        arrays: dict[str, StoredArray] = {}
        for key, item in value.items():
            arrays.update(collect_arrays(origin, item, f"{prefix}{decode_key(key)} "))
        return arrays
    if isinstance(value, (tuple, list)) and any(map(_is_array_or_sequence, value)):
        if _is_list_of_images(value):
            value = [np.stack([np.asarray(image) for image in value])]
        members: list[StoredArray] = []
        for item in value:
            members.extend(collect_arrays(origin, item).values())
        return {f"{prefix}arr_{index}": array for index, array in enumerate(members)}
    name = prefix.strip()
    array = wrap_array(f"{origin}: {name}" if prefix else origin, value)
    if not array.shape:
        return {}
    return {name or "arr_0": array}


def _is_array_or_sequence(value: object) -> bool:
    return hasattr(value, "shape") or isinstance(value, (tuple, list))


def _is_list_of_images(value: object) -> bool:
    """Returns whether this is a list of many arrays that have the same shape, of two or three dimensions."""
    if not isinstance(value, list) or len(value) <= _MAX_SEPARATE_ARRAYS:
        return False
    shapes = {getattr(item, "shape", ()) for item in value}
    return len(shapes) == 1 and len(shapes.pop()) in (2, 3)


def from_arrays(name: str, origin: str, arrays: Mapping[str, StoredArray], fit: Fit) -> ImageData:
    """Returns the dataset in unnamed arrays, or arrays named like images, labels, x_train or test_images.

    Raises DanceError, listing the arrays, if none or several of them could be the images.
    """
    splits = _find_splits_by_name(arrays)
    if not splits:
        splits = _find_splits_by_order(origin, arrays)
    collector = collect_images([arrays[split.images] for split in splits], origin, fit)

    unused_arrays = dict(arrays)
    labels: list[NDArray[Any] | None] = []
    for split in splits:
        del unused_arrays[split.images]
        if split.labels is None:
            labels.append(None)
        else:
            labels.append(_read_labels(unused_arrays.pop(split.labels)))

    class_names = []
    class_names_key = _find_class_names_key(unused_arrays)
    if class_names_key is not None:
        class_names = _read_labels(unused_arrays.pop(class_names_key)).tolist()
    left_out = [note for split in splits for note in arrays[split.images].left_out]
    left_out += [f"array {key} {array.shape}" for key, array in unused_arrays.items() if array.shape]
    return collector.build_dataset(name, labels, class_names=class_names, left_out=left_out)


def _find_class_names_key(arrays: Mapping[str, StoredArray]) -> str | None:
    """Returns the name of the first vector of strings that is called like "classes" or "label_names"."""
    for key, array in arrays.items():
        if len(array.shape) == 1 and array.dtype.kind in "US" and means_class_names(key):
            return key
    return None


def _read_labels(array: StoredArray) -> NDArray[Any]:
    """Reads labels or class names into memory, and decodes byte strings."""
    if array.dtype.kind == "O":
        raise DanceError(f"{array.origin} holds Python objects; save labels as numbers or with .astype(str)")
    values = array.read_all()
    return np.char.decode(values, "utf-8", "replace") if values.dtype.kind == "S" else values


def _find_splits_by_name(arrays: Mapping[str, StoredArray]) -> list[_SplitKeys]:
    """Returns the train split and, if there is one, the test split; nothing if no name means images."""
    image_keys = {}
    label_keys = {}
    for key in sorted(arrays, key=len, reverse=True):  # The shortest matching name comes last, and wins.
        split = find_split(key) or "train"
        stem = remove_split(key)
        ndim = len(arrays[key].shape)
        if means_images(stem) and ndim > 1:
            image_keys[split] = key
        elif means_labels(stem) and ndim > 0:
            label_keys[split] = key
    splits = [split for split in SPLITS if split in image_keys]
    return [_SplitKeys(image_keys[split], label_keys.get(split)) for split in splits[:2]]


def _find_splits_by_order(origin: str, arrays: Mapping[str, StoredArray]) -> list[_SplitKeys]:
    """Returns the splits of unnamed arrays, or of named ones of which only one has the shape of images.

    Images get the first unused array of their length as labels. Three arrays of images are taken for train,
    validation and test, and the validation split is dropped.
    """
    image_keys = [key for key in arrays if len(arrays[key].shape) > 2]
    if not image_keys:  # The images may be flattened.
        image_keys = [key for key in arrays if len(arrays[key].shape) == 2]
    are_unnamed = all(_DEFAULT_NAME.fullmatch(key) for key in arrays)
    max_splits = len(SPLITS) if are_unnamed else 1
    if not 1 <= len(image_keys) <= max_splits:
        raise DanceError(
            f"{origin}: no key 'images', found {_describe_arrays(arrays)}; save it with "
            "numpy.savez(file, images=..., labels=...)"
        )
    label_keys = [key for key in arrays if key not in image_keys]
    if not are_unnamed:
        label_keys = [key for key in label_keys if means_labels(key)]
    splits = []
    for image_key in image_keys:
        num_images = arrays[image_key].shape[0]
        label_key = next((key for key in label_keys if arrays[key].shape[0] == num_images), None)
        if label_key is not None:
            label_keys.remove(label_key)
        splits.append(_SplitKeys(image_key, label_key))
    if len(splits) == len(SPLITS):
        train, _validation, test = splits
        return [train, test]
    return splits


def _describe_arrays(arrays: Mapping[str, StoredArray]) -> str:
    """Returns the names and shapes of the first arrays, for an error message."""
    if not arrays:
        return "no arrays"
    text = ", ".join(f"{key} {array.shape}" for key, array in islice(arrays.items(), _MAX_ARRAYS_IN_ERROR))
    if len(arrays) > _MAX_ARRAYS_IN_ERROR:
        text += f" and {len(arrays) - _MAX_ARRAYS_IN_ERROR:,} more"
    return text
