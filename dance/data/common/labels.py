"""Numbers labels of any form (integers, strings, one-hot rows) as the classes 0, 1, ..."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from dance.data.common.label_text import clean_label

# Hugging Face datasets with named classes give this label to test images whose class is not published.
_HIDDEN_LABEL = -1
_MAX_CASE_SENSITIVE_LENGTH = 2


@dataclass(frozen=True, kw_only=True)
class Classes:
    """The labels of the splits of a dataset, with one numbering of classes.

    Attributes:
        labels_by_split: Per split, the class index of each image; None for a split without labels.
        count: The number of classes.
        names: The class names in order; () if the labels were 0, 1, ... already and have no names.
        problem: The reason why the labels are not classes, if they are not.
    """

    labels_by_split: tuple[NDArray[np.int64] | None, ...]
    count: int = 0
    names: tuple[str, ...] = ()
    problem: str = ""


class _NoClassesError(ValueError):
    """The labels are not classes, but for example boxes or measurements."""


def index_classes(splits: Sequence[Any], names: Sequence[str] = ()) -> Classes:
    """Maps the labels of all splits to the indices of the classes that occur.

    Numeric labels become the class names, unless they are 0, 1, ... without gaps.

    Args:
        splits: Per split, an array or list of integers, bools or strings, (n,) or (n, 1); or one-hot rows,
            (n, classes); or None without labels.
        names: The names of the labels 0, 1, ... With them, classes without an image are kept.
    """
    no_labels = (None,) * len(splits)
    try:
        vectors = [_to_vector(labels, has_names=bool(names)) for labels in splits]
    except _NoClassesError as error:
        return Classes(labels_by_split=no_labels, problem=str(error))
    nonempty_vectors = [vector for vector in vectors if vector is not None and len(vector)]
    if not nonempty_vectors:
        return Classes(labels_by_split=no_labels)
    are_texts = [vector.dtype.kind == "U" for vector in nonempty_vectors]
    if any(are_texts) and not all(are_texts):
        return Classes(labels_by_split=no_labels, problem="texts in one part and numbers in another")

    classes = _order_classes(np.unique(np.concatenate(nonempty_vectors)), names)
    indices = tuple(None if vector is None else _find_indices(vector, classes) for vector in vectors)
    labels_are_indices = classes.dtype.kind == "i" and np.array_equal(classes, np.arange(len(classes)))
    if not labels_are_indices:
        names = [str(label) for label in classes]
    elif len(names) != len(classes):
        names = ()
    return Classes(labels_by_split=indices, count=len(classes), names=tuple(names))


def decode_label(label: object) -> str:
    """Returns a label or class name as text; bytes are taken for UTF-8."""
    return label.decode("utf-8", "replace") if isinstance(label, bytes) else str(label)


def unify_case(labels: Collection[str]) -> list[str]:
    """Gives labels that differ only in case their commonest spelling, except short ones such as A and a."""
    spellings: dict[str, str] = {}
    for label, _ in Counter(labels).most_common():
        spellings.setdefault(label.casefold(), label)
    return [
        spellings[label.casefold()] if len(label) > _MAX_CASE_SENSITIVE_LENGTH else label for label in labels
    ]


def sort_labels(labels: Collection[str]) -> tuple[str, ...]:
    """Sorts integers by value, and others as text."""
    if all(label.removeprefix("-").isdecimal() for label in labels):
        return tuple(sorted(labels, key=lambda label: (int(label), label)))
    return tuple(sorted(labels))


def _find_indices(labels: NDArray[Any], classes: NDArray[Any]) -> NDArray[np.int64]:
    """Returns the position of each label in `classes`, which need not be sorted."""
    order = np.argsort(classes, kind="stable")
    return order[np.searchsorted(classes, labels, sorter=order)].astype(np.int64)


def _to_vector(labels: Any, *, has_names: bool) -> NDArray[Any] | None:
    """Returns the labels of a split as integers or strings, (n,); None if they are absent or hidden.

    Raises _NoClassesError for labels that are not classes.
    """
    if labels is None:
        return None
    try:
        values = np.asarray(labels)
    except ValueError:  # a ragged list
        values = np.empty(len(labels), object)
        values[:] = labels
    if not len(values):
        return values
    if has_names and values.dtype.kind == "i" and (values == _HIDDEN_LABEL).all():
        return None
    if values.ndim == 2 and values.shape[1] == 1:
        values = values[:, 0]
    if values.dtype.kind == "O":
        values = _convert_objects_to_text(values)
    if values.dtype.kind == "S":
        values = np.char.decode(values, "utf-8", "replace")
    if values.ndim == 2 and values.dtype.kind in "biuf":
        is_one_hot = ((values == 0) | (values == 1)).all() and (values.sum(1) == 1).all()
        if not is_one_hot:
            raise _NoClassesError(f"rows of {values.shape[1]} numbers that are not one class each")
        values = values.argmax(1)
    if values.ndim != 1 or values.dtype.kind not in "biufU":
        raise _NoClassesError(f"{values.dtype} of shape {values.shape}")
    if values.dtype.kind == "U":
        names, indices = np.unique(values, return_inverse=True)
        return cast(np.ndarray, np.array([clean_label(name) for name in names.tolist()], str)[indices])
    if values.dtype.kind == "f":
        are_integers = np.isfinite(values).all() and (values == np.rint(values)).all()
        if not are_integers:
            raise _NoClassesError("numbers with fractions, or missing ones")
    return values.astype(np.int64)


def _convert_objects_to_text(labels: NDArray[Any]) -> NDArray[Any]:
    """Returns an array of Python strings and numbers as strings. Raises _NoClassesError for other objects."""
    texts = []
    for label in labels.ravel():
        if label is None:
            raise _NoClassesError("missing in places")
        if not isinstance(label, (str, bytes, int, float)):
            raise _NoClassesError(f"of type {type(label).__name__}")
        texts.append(decode_label(label))
    return np.array(texts).reshape(labels.shape)


def _order_classes(labels: NDArray[Any], names: Sequence[str]) -> NDArray[Any]:
    """Returns the label of each class, given the sorted distinct labels that occur.

    If `names` covers these, it decides the classes and their order.
    """
    if labels.dtype.kind != "U":
        if labels[0] >= 0 and labels[-1] < len(names):
            return np.arange(len(names))
        return labels
    names_are_unique = len(set(names)) == len(names)
    if names_are_unique and set(labels.tolist()) <= set(names):
        return np.array(names)
    return np.array(sort_labels(labels.tolist()))
