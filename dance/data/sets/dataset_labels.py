"""Reads the labels of a dataset, whose parts within `ConcatDataset` and `Subset` differ in classes."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from dance.data.common.key_names import find_label_key
from dance.data.common.picture import as_array

_REMEDY = "give each part the attribute `classes`, or give names as labels"


class LabelReader:
    """Gives the classes of all parts one numbering, by their names.

    Attributes:
        names: The names of the numbers that `read` returns; they begin with ``first_names``.
    """

    def __init__(self, dataset: Any, first_names: Sequence[str] = ()) -> None:
        self._dataset = dataset
        self._part_names = {id(part): _find_names(part) for part in _list_parts(dataset)}
        own_names = [name for names in self._part_names.values() for name in names.values()]
        self.names = tuple(dict.fromkeys([*first_names, *own_names]))
        self._numbers = {name: number for number, name in enumerate(self.names)}
        first, *others = self._part_names.values()
        self._common_names = first if all(names == first for names in others) else {}
        self._has_names = bool(own_names)
        self._one_hot_width: int | None = None  # in parts without names

    def read(self, row: int, label: object) -> object:
        """Returns the label of an item as a number or a text; one that is no class stays what it is.

        Raises ValueError if its number could stand for another class in another part.
        """
        value = _convert_label(label)
        if not isinstance(value, int):
            return value
        names = self._part_names.get(id(_find_part(self._dataset, row)), self._common_names)
        if value in names:
            return self._numbers[names[value]]
        if self._has_names and 0 <= value < len(self.names):
            raise ValueError(
                f"item {row}: its label {value} has no name, but is {self.names[value]} elsewhere; {_REMEDY}"
            )
        if (width := as_array(label).size) > 1:
            self._one_hot_width = self._one_hot_width or width
            if width != self._one_hot_width:
                raise ValueError(
                    f"item {row}: its label has {width} classes, others {self._one_hot_width}; {_REMEDY}"
                )
        return value

    def name(self, label: object) -> object:
        """Returns the name of a number from `read`, if it has one, and otherwise the label."""
        return self.names[label] if isinstance(label, int) and 0 <= label < len(self.names) else label


def _convert_label(label: object) -> object:
    """Returns the number of a one-hot row or of a whole float, and the only element of an array or list."""
    if isinstance(label, list | tuple) or hasattr(label, "dtype"):
        with suppress(ValueError, RuntimeError, TypeError):  # such as a ragged list, which is no class
            label = as_array(label).squeeze()
    if isinstance(label, np.ndarray) and label.size == 1:
        label = label.item()
    if isinstance(label, np.ndarray) and label.ndim == 1 and label.dtype.kind in "biuf":
        [positions] = label.nonzero()
        if len(positions) == 1 and label[positions[0]] == 1:
            return int(positions[0])
    return int(label) if isinstance(label, float) and label.is_integer() else label


def _list_parts(dataset: Any) -> list[Any]:
    if isinstance(dataset, Subset):
        return _list_parts(dataset.dataset)
    if isinstance(dataset, ConcatDataset):
        return [part for member in dataset.datasets for part in _list_parts(member)]
    return [dataset]


def _find_part(dataset: Any, row: int) -> Any:
    """Returns the part that an item comes from, or a ConcatDataset of the user's that may renumber it."""
    if isinstance(dataset, Subset):
        return _find_part(dataset.dataset, int(dataset.indices[row]))
    if isinstance(dataset, ConcatDataset) and type(dataset).__getitem__ is ConcatDataset.__getitem__:
        row %= len(dataset)  # a Subset may count from the end
        position = bisect_right(dataset.cumulative_sizes, row)
        start = dataset.cumulative_sizes[position - 1] if position else 0
        return _find_part(dataset.datasets[position], row - start)
    return dataset


def _find_names(part: Any) -> dict[int, str]:
    """Returns each label's name, in order, from torchvision's `classes` or Hugging Face's `features`."""
    classes = getattr(part, "classes", None)
    features = getattr(part, "features", None)
    if isinstance(features, Mapping):
        classes = getattr(features.get(find_label_key(features)), "names", None)
    if not isinstance(classes, list | tuple | np.ndarray):
        return {}
    # ImageNet has a tuple of synonyms per class, and two classes are called crane.
    names = [", ".join(name) if isinstance(name, tuple) else str(name) for name in classes]
    counts = Counter(names)
    names = [name if counts[name] == 1 else f"{name} ({number})" for number, name in enumerate(names)]
    labels = _transform_labels(getattr(part, "target_transform", None), len(names))
    return {label: name for label, name in sorted(zip(labels, names, strict=False)) if label >= 0}


def _transform_labels(transform: Any, count: int) -> Sequence[int]:
    """Returns the label that each class gets; none if ``transform`` joins classes, or gives no numbers."""
    if transform is None:
        return range(count)
    try:
        labels = [_convert_label(transform(number)) for number in range(count)]
    except Exception:  # it may expect other targets, such as masks
        return ()
    numbers = [label for label in labels if isinstance(label, int)]
    return numbers if len(set(numbers)) == count else ()
