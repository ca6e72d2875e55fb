"""Metadata that several kinds of offline files have: names, classes, and the shape and conversion of images.

A file comes from another site. So the functions that read a field raise DanceError if it is invalid.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import format_shape, get_class_names, suggest_image_size
from dance.errors import DanceError
from dance.gan.builtin.by_hand.container import File
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.nodes.node_data import check_labels

# The settings that convert images to one shape. A node's summary holds them, and its plan repeats them.
CONVERSION_SETTINGS = ("image_size", "image_fit", "image_channels", "image_range")
MAX_IMAGE_SIDE = 4096
_MAX_NAME_LENGTH = 100
_MAX_CLASSES = 1000


def check_name(name: str) -> None:
    """Raises ValueError if the user's name for a node is invalid."""
    if not _is_valid_name(name):
        raise ValueError(f"--name: {name!r} must be 1 to {_MAX_NAME_LENGTH} visible characters")


def read_name(file: File) -> str:
    """Returns the name of the node that wrote the file."""
    return parse_name(file, file.metadata.get("name"))


def parse_name(file: File, value: object) -> str:
    """Returns a value from the file's metadata as the name of a node."""
    if not isinstance(value, str) or not _is_valid_name(value):
        raise file.make_error(f"a name is {value!r}")
    return value


def _is_valid_name(text: str) -> bool:
    """Returns whether the text is one short printable line, without spaces at its ends."""
    return 0 < len(text) <= _MAX_NAME_LENGTH and text == text.strip() and escape_invisible(text) == text


def read_classes(file: File) -> tuple[str, ...]:
    """Returns the class names in a summary, a plan or a generator. There are none without labels."""
    if "classes" not in file.metadata:
        return ()
    classes = file.read_field("classes", list)
    are_strings = all(isinstance(name, str) for name in classes)
    if not are_strings or len(set(classes)) != len(classes) or len(classes) > _MAX_CLASSES:
        raise file.make_error(f"its classes are not up to {_MAX_CLASSES:,} different names")
    return tuple(classes)


def list_classes(images: ImageData) -> tuple[str, ...]:
    """Returns the names of the classes of images. Raises DanceError if they have no labels."""
    check_labels(images)
    if images.labels is None:
        raise DanceError(
            f"{escape_invisible(images.name)} has no labels; put each class into a folder of its own"
        )
    return get_class_names(images)


def list_nonempty_classes(images: ImageData) -> list[str]:
    """Returns the names of the classes that have training images."""
    names = list_classes(images)
    assert images.labels is not None
    return [names[label] for label in sorted(set(images.labels.tolist()))]


def read_shape(file: File) -> tuple[int, int, int]:
    """Returns the channels, height and width of the images."""
    shape = file.read_field("shape", list)
    if len(shape) != 3 or not all(type(size) is int and 1 <= size <= MAX_IMAGE_SIDE for size in shape):
        raise file.make_error(f"shape is {shape!r}")
    channels, height, width = shape
    if channels not in (1, 3):
        raise file.make_error(f"images have {channels} channels")
    return channels, height, width


def read_range(file: File, name: str) -> tuple[float, float] | None:
    """Returns the values of black and white in the field `name`, or None if it has none."""
    bounds = file.metadata.get(name)
    if bounds is None:
        return None
    if isinstance(bounds, list) and len(bounds) == 2:
        low, high = bounds
        are_numbers = type(low) in (int, float) and type(high) in (int, float)
        if are_numbers and -sys.float_info.max <= low < high <= sys.float_info.max:
            return float(low), float(high)
    raise file.make_error(f"{name} is {bounds!r}")


def describe_images(images: ImageData, config: RunConfig) -> dict[str, object]:
    """Returns a file's metadata about the images: shape, value range, and how they were converted."""
    value_range = None if images.value_range is None else list(images.value_range)
    conversion = {name: value for name, value in config.to_json().items() if name in CONVERSION_SETTINGS}
    return {"shape": list(images.shape), "range": value_range, **conversion}


def read_conversion(file: File, shape: Sequence[int]) -> RunConfig:
    """Returns a config with the settings that converted a node's images to their shape."""
    channels, height, _ = shape
    image_size = file.metadata.get("image_size")
    image_channels = file.metadata.get("image_channels")
    if image_size not in (None, height) or image_channels not in (None, channels):
        raise file.make_error(f"image_size and image_channels are {image_size!r} and {image_channels!r}")
    default_fit = "crop" if file.kind == "private" else None  # Private files of 0.2.0 lack this field.
    image_fit = file.metadata.get("image_fit", default_fit)
    image_range = read_range(file, "image_range")
    if image_fit not in ("crop", "pad"):
        raise file.make_error(f"image_fit is {image_fit!r}")
    return RunConfig(
        image_size=image_size, image_fit=image_fit, image_channels=image_channels, image_range=image_range
    )


def read_common_format(files: Sequence[File]) -> tuple[tuple[int, int, int], tuple[float, float] | None]:
    """Returns the shape and the range of all files' images. Raises DanceError if they differ."""
    # Private files of 0.2.0 have no range. They come last, and take that of the others.
    reference, *other_files = sorted(files, key=lambda file: "range" not in file.metadata)
    shape = read_shape(reference)
    value_range = read_range(reference, "range")
    for file in other_files:
        file_shape = read_shape(file)
        file_range = read_range(file, "range") if "range" in file.metadata else value_range
        if file_shape != shape:
            file_format = format_shape(file_shape)
            reference_format = format_shape(shape)
            side = suggest_image_size((*file_shape[1:], *shape[1:]))
            channels = max(file_shape[0], shape[0])
            flags = f"--image-size {side} --image-channels {channels}"
        elif file_range != value_range:
            file_format = _format_range(file_range)
            reference_format = _format_range(value_range)
            flags = "--image-range LOW HIGH"
        else:
            continue
        noun = "summaries" if file.kind == "summary" else "files"
        raise DanceError(
            f"images in {escape_invisible(file.path)} are {file_format}, in "
            f"{escape_invisible(reference.path)} {reference_format}; make all {noun} again with the same "
            f"{flags}"
        )
    return shape, value_range


def _format_range(value_range: tuple[float, float] | None) -> str:
    if value_range is None:
        return "of 8 bits"
    low, high = value_range
    return f"from {low:g} to {high:g}"
