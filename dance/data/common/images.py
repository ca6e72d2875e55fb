"""`ImageData`, the dataset in memory that every reader returns, and the texts that describe it to users."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from dance.base.write_text import escape_invisible

if TYPE_CHECKING:
    import torch

# A summary line names up to this many classes; if there are more, only the first three.
_MAX_CLASSES_IN_SUMMARY = 6
_MAX_NAME_LENGTH = 40
# The largest image side that trains in reasonable time without a GPU, and the one suggested above that.
_MAX_CPU_SIDE = 64
_SUGGESTED_SIDE = 32
_UNKNOWN_LABEL = -1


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


def describe_dataset(data: ImageData) -> str:
    """Returns a one-line summary, such as "1,240 images, 64 x 64 colour, classes cat 620, dog 620"."""
    if data.centres is not None:
        return f"{len(data.images):,} points of {len(data.centres)} modes"
    text = format_count(len(data.images), "image")
    if data.test_images is not data.images:
        text += f" and {len(data.test_images):,} to compare with"
    text += f", {format_shape(data.shape)}, {_describe_classes(data)}"
    if data.value_range is not None:
        text += "; black at {:,g} and white at {:,g}".format(*data.value_range)
    return text + format_left_out(data.left_out)


def get_class_names(data: ImageData) -> tuple[str, ...]:
    """Returns the names of the classes; their numbers, as text, if they have none."""
    return data.class_names or tuple(map(str, range(data.num_classes)))


def renumber_classes(data: ImageData, classes: tuple[str, ...]) -> ImageData:
    """Returns the data with labels that index `classes`.

    If the class of a test image is not among them, all test labels are dropped.
    """
    assert data.labels is not None
    new_labels = [
        classes.index(name) if name in classes else _UNKNOWN_LABEL for name in get_class_names(data)
    ]
    lookup = data.labels.new_tensor(new_labels)
    test_labels = None
    if data.test_labels is not None:
        test_labels = lookup[data.test_labels]
        if (test_labels == _UNKNOWN_LABEL).any():
            test_labels = None
    return replace(
        data,
        labels=lookup[data.labels],
        test_labels=test_labels,
        num_classes=len(classes),
        class_names=classes,
    )


def format_count(number: int, noun: str) -> str:
    """Returns a number with its noun, such as "1 image" or "1,240 images"."""
    plural = "" if number == 1 else "s"
    return f"{number:,} {noun}{plural}"


def format_shape(shape: Sequence[int]) -> str:
    """Returns an image's (channels, height, width) as "64 x 48 colour", width first."""
    channels, height, width = shape[:3]
    return f"{width} x {height} {'grey' if channels == 1 else 'colour'}"


def suggest_image_size(sides: Iterable[int]) -> int:
    """Returns an --image-size for images with these sides: the smallest, or 32 if that is too slow."""
    min_side = min(sides)
    return min_side if min_side <= _MAX_CPU_SIDE else _SUGGESTED_SIDE


def format_left_out(left_out: Sequence[str]) -> str:
    """Returns the end of a summary line that lists the skipped files; empty if there are none."""
    if not left_out:
        return ""
    return "; left out: " + ", ".join(escape_invisible(text) for text in left_out)


def shorten_name(name: str) -> str:
    """Returns the name of a class or file for a terminal: control characters escaped, and cut if long."""
    text = escape_invisible(name)
    if len(text) <= _MAX_NAME_LENGTH:
        return text
    return text[: _MAX_NAME_LENGTH - len("...")] + "..."


def _describe_classes(data: ImageData) -> str:
    """Returns "classes cat 620, dog 620", or for many classes "10 classes (a, b, c ...) of 50 to 60 each"."""
    if data.labels is None:
        return "without classes"
    counts = data.labels.bincount(minlength=data.num_classes).tolist()
    if data.class_names:
        names = [shorten_name(name) for name in data.class_names]
    else:
        names = [str(label) for label in range(len(counts))]
    if len(counts) <= _MAX_CLASSES_IN_SUMMARY:
        return "classes " + ", ".join(f"{name} {count:,}" for name, count in zip(names, counts, strict=True))
    sizes = f"{min(counts):,}"
    if max(counts) != min(counts):
        sizes += f" to {max(counts):,}"
    return f"{len(counts):,} classes ({', '.join(names[:3])} ...) of {sizes} each"
