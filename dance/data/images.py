"""`ImageData`, which every reader returns, and the numbering of labels as classes 0, 1, ..."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dance.base.write_text import visible

if TYPE_CHECKING:
    import torch

# A summary line names up to this many classes; if there are more, only the first three.
_NAMED = 6
_LONGEST = 40
# The largest image side that trains in reasonable time without a GPU, and the one suggested above that.
_SMALL, _PHOTO = 64, 32


@dataclass(frozen=True, kw_only=True)
class ImageData:
    """A dataset in memory.

    Attributes:
        images: float32, (n, channels, height, width), in [-1, 1].
        labels: int64, (n,), or None; ``class_names`` has their names, if any.
        test_images: The reference for FID; the same tensor as ``images`` without a test split.
        centres: For points (n, 1, 1, 2), their modes (modes, 2), of standard deviation ``deviation``.
        left_out: Descriptions of the files that were skipped.
        value_range: The (black, white) values of images of more than 8 bits.
        source: The path that was read, beside which private runs keep their ledger; None for public datasets
            and arrays in memory.
    """

    name: str
    images: torch.Tensor
    labels: torch.Tensor | None
    test_images: torch.Tensor
    test_labels: torch.Tensor | None
    num_classes: int
    class_names: tuple[str, ...] = ()
    centres: torch.Tensor | None = None
    deviation: float = 0.0
    left_out: tuple[str, ...] = ()
    value_range: tuple[float, float] | None = None
    source: Path | None = None

    @property
    def shape(self) -> tuple[int, int, int]:
        """(channels, height, width) of one image."""
        channels, height, width = self.images.shape[1:]
        return int(channels), int(height), int(width)


def in_a_line(data: ImageData) -> str:
    """Returns "1,240 images, 64 x 64 colour, classes cat 620, dog 620; left out: 30 .heic (...)"."""
    if data.centres is not None:
        return f"{len(data.images):,} points of {len(data.centres)} modes"
    text = counted(len(data.images), "image")
    if data.test_images is not data.images:
        text += f" and {len(data.test_images):,} to compare with"
    text += f", {shape_text(data.shape)}, {_classes_text(data)}"
    if data.value_range is not None:
        text += "; black at {:,g} and white at {:,g}".format(*data.value_range)
    return text + left_out_text(data.left_out)


def names_of_classes(data: ImageData) -> tuple[str, ...]:
    """Returns the names of the classes; their numbers, as text, if they have none."""
    return data.class_names or tuple(map(str, range(data.num_classes)))


def renumbered(data: ImageData, classes: tuple[str, ...]) -> ImageData:
    """Returns the data with labels that index `classes`. If a test label is not there, all are dropped."""
    assert data.labels is not None
    places = data.labels.new_tensor(
        [classes.index(name) if name in classes else -1 for name in names_of_classes(data)]
    )
    tests = None if data.test_labels is None else places[data.test_labels]
    return replace(
        data,
        labels=places[data.labels],
        test_labels=None if tests is None or bool((tests < 0).any()) else tests,
        num_classes=len(classes),
        class_names=classes,
    )


def counted(number: int, what: str) -> str:
    """Returns "1 image" or "1,240 images"."""
    return f"{number:,} {what}{'' if number == 1 else 's'}"


def shape_text(shape: Sequence[int]) -> str:
    """Returns an image's (channels, height, width) as "64 x 48 colour", width first."""
    return f"{shape[2]} x {shape[1]} {'grey' if shape[0] == 1 else 'colour'}"


def size_to_try(sides: Iterable[int]) -> int:
    """Returns an --image-size for images with these sides: the smallest, or 32 if that is too slow."""
    least = min(sides)
    return least if least <= _SMALL else _PHOTO


def left_out_text(left_out: Sequence[str]) -> str:
    return f"; left out: {', '.join(visible(text) for text in left_out)}" if left_out else ""


def short_name(name: str) -> str:
    """Returns the name of a class or file for a line of a terminal."""
    text = visible(name)
    return text if len(text) <= _LONGEST else text[: _LONGEST - 3] + "..."


def _classes_text(data: ImageData) -> str:
    if data.labels is None:
        return "without classes"
    counts = data.labels.bincount(minlength=data.num_classes).tolist()
    names = [short_name(name) for name in data.class_names or map(str, range(len(counts)))]
    if len(counts) <= _NAMED:
        return "classes " + ", ".join(f"{name} {n:,}" for name, n in zip(names, counts, strict=True))
    least, most = f"{min(counts):,}", f"{max(counts):,}"
    each = f"{least} each" if least == most else f"{least} to {most} each"
    return f"{len(counts):,} classes ({', '.join(names[:3])} ...) of {each}"


@dataclass(frozen=True, kw_only=True)
class Classes:
    """Labels of the splits of a dataset, with one numbering of classes.

    parts: int64, (n,), from 0, or None for a split without labels. names: the class names in order; () if the
    labels were 0, 1, ... already and have no names. why_not: why the given labels are not classes.
    """

    parts: tuple[NDArray[np.int64] | None, ...]
    count: int = 0
    names: tuple[str, ...] = ()
    why_not: str = ""


class _NoClassesError(ValueError):
    """Labels that are not classes, such as boxes or measurements."""


def classes_of(parts: Sequence[Any], names: Sequence[str] = ()) -> Classes:
    """Maps the labels of all splits (None: unlabelled) to the indices of the classes that occur.

    A split is an array or list of integers, bools or strings, (n,) or (n, 1), or one-hot rows, (n, classes).
    names: the names of the labels 0, 1, ...; classes without an image are then kept. Numeric labels become
    the class names, unless they are 0, 1, ... without gaps.
    """
    why_not = ""
    try:
        flat = [None if part is None else _flat(part, named=bool(names)) for part in parts]
        known = [values for values in flat if values is not None and len(values)]
        if len({values.dtype.kind == "U" for values in known}) > 1:
            raise _NoClassesError("texts in one part and numbers in another")
    except _NoClassesError as error:
        known, why_not = [], str(error)
    if not known:
        return Classes(parts=tuple(None for _ in parts), why_not=why_not)
    classes = _all_classes(np.unique(np.concatenate(known)), names)
    order = np.argsort(classes, kind="stable")
    numbered = tuple(
        None if values is None else order[np.searchsorted(classes, values, sorter=order)].astype(np.int64)
        for values in flat
    )
    if classes.dtype.kind == "i" and np.array_equal(classes, np.arange(len(classes))):
        names = names if len(names) == len(classes) else ()
    else:
        names = [str(value) for value in classes]
    return Classes(parts=numbered, count=len(classes), names=tuple(names))


def _flat(part: Any, *, named: bool) -> NDArray[Any] | None:
    """Returns integers or texts, (n,). Raises _NoClassesError for anything else.

    Returns None for hidden test labels, which are -1 in Hugging Face datasets with named classes.
    """
    try:
        values = np.asarray(part)
    except ValueError:  # a ragged list
        values = np.empty(len(part), object)
        values[:] = part
    if not len(values):
        return values
    if named and values.dtype.kind == "i" and (values == -1).all():
        return None
    if values.ndim == 2 and values.shape[1] == 1:
        values = values[:, 0]
    if values.dtype.kind == "O":
        for value in values.ravel():
            if not isinstance(value, (str, bytes, int, float)):
                kind = "missing in places" if value is None else f"of type {type(value).__name__}"
                raise _NoClassesError(kind)
        texts = [v.decode("utf-8", "replace") if isinstance(v, bytes) else str(v) for v in values.ravel()]
        values = np.array(texts).reshape(values.shape)
    if values.dtype.kind == "S":
        values = np.char.decode(values, "utf-8", "replace")
    if values.ndim == 2 and values.dtype.kind in "biuf":
        if not (((values == 0) | (values == 1)).all() and (values.sum(1) == 1).all()):
            raise _NoClassesError(f"rows of {values.shape[1]} numbers that are not one class each")
        values = values.argmax(1)
    if values.ndim != 1 or values.dtype.kind not in "biufU":
        raise _NoClassesError(f"{values.dtype} of shape {values.shape}")
    if values.dtype.kind == "U":
        return np.char.strip(values)
    if values.dtype.kind == "f" and not (np.isfinite(values).all() and (values == np.rint(values)).all()):
        raise _NoClassesError("numbers with fractions, or missing ones")
    return values.astype(np.int64)


def _all_classes(there: NDArray[Any], names: Sequence[str]) -> NDArray[Any]:
    """Returns the classes in order: as named, by number, or by text (texts of whole numbers by number)."""
    texts = there.dtype.kind == "U"
    if names and not texts and there[0] >= 0 and there[-1] < len(names):
        return np.arange(len(names))
    if names and texts and len(set(names)) == len(names) and set(there.tolist()) <= set(names):
        return np.array(names)
    if texts and all(text.removeprefix("-").isdecimal() for text in there):
        return np.array(sorted(there.tolist(), key=lambda text: (int(text), text)))
    return there
