"""What all offline files say of their node and its images, and the loading of those images.

A file comes from another site. So it is read by `File.parse`, into records that check their fields.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from dance.base.records import Finite
from dance.base.write_text import escape_invisible
from dance.data import ImageData, load
from dance.data.common.images import describe_dataset, format_shape, get_class_names, suggest_image_size
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.node_data import check_labels, make_image_fit
from dance.gan.builtin.process import say
from dance.gan.one_shot.container import File, prepare_output
from dance.gan.one_shot.private import account

# The settings that convert images to one shape. A node's summary holds them, and its plan repeats them.
CONVERSION_SETTINGS = ("image_size", "image_fit", "image_channels", "image_range")
MAX_IMAGE_SIDE = 4096
_MAX_NAME_LENGTH = 100
_MAX_CLASSES = 1000  # in a summary, a plan and its generators

_Side = Annotated[int, Meta(ge=1, le=MAX_IMAGE_SIDE)]


@dataclass(frozen=True, kw_only=True)
class NodeFields:
    """The fields of all files. `range` has black and white in images of more than 8 bits."""

    name: str
    shape: tuple[Literal[1, 3], _Side, _Side]
    range: tuple[Finite, Finite] | None = None
    image_size: int | None = None
    image_fit: Literal["crop", "pad"] = "crop"
    image_channels: int | None = None
    image_range: tuple[Finite, Finite] | None = None

    def __post_init__(self) -> None:
        check_name(self.name, "name")
        for bounds in (self.range, self.image_range):
            if bounds is not None and bounds[0] >= bounds[1]:
                raise ValueError(f"black and white are {bounds}")
        channels, height, _ = self.shape
        if self.image_size not in (None, height) or self.image_channels not in (None, channels):
            raise ValueError(f"image_size and image_channels are {self.image_size} and {self.image_channels}")

    @property
    def conversion(self) -> RunConfig:
        """A config with the settings that converted the node's images to their shape."""
        return RunConfig(**{name: getattr(self, name) for name in CONVERSION_SETTINGS})


@dataclass(frozen=True, kw_only=True)
class ExpertFields(NodeFields):
    """The fields of a summary, a plan and a generator. There are no `classes` without labels."""

    classes: Annotated[tuple[str, ...], Meta(max_length=_MAX_CLASSES)] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(set(self.classes)) < len(self.classes):
            raise ValueError("one of its classes comes twice")


@dataclass(frozen=True, kw_only=True)
class SummaryFields(ExpertFields):
    """The fields of a summary, which its plan repeats."""

    images: Annotated[int, Meta(ge=1, le=1 << 40)]


def check_name(name: str, source: str = "--name") -> None:
    """Raises ValueError unless a node's name is one short printable line, without spaces at its ends."""
    if not 0 < len(name) <= _MAX_NAME_LENGTH or name != escape_invisible(name).strip():
        raise ValueError(f"{source}: {name!r} must be 1 to {_MAX_NAME_LENGTH} visible characters")


def begin_file(name: str, out: str | Path, config: RunConfig) -> Path:
    """Checks the arguments of a node's first step, before it reads any image. Returns the path to write."""
    check_name(name)
    validate(config)
    return prepare_output(out)


def load_images(data: str | Path | ImageData, config: RunConfig) -> ImageData:
    """Raises DanceError if they cannot be read, or lack the labels of a conditional run."""
    images = data if isinstance(data, ImageData) else load(data, make_image_fit(config))
    check_labels(images)
    if config.conditional and images.labels is None:
        raise DanceError(
            f"{escape_invisible(images.name)} has no labels; put each class into a folder of its own"
        )
    return images


def load_unprotected_images(data: str | Path | ImageData, name: str, config: RunConfig) -> ImageData:
    """Loads a node's images for a method without noise. Raises DanceError if they have a privacy limit."""
    images = load_images(data, config)
    account.check([images.source], None)
    say(f"{escape_invisible(name)}: {describe_dataset(images)}")
    return images


def list_nonempty_classes(images: ImageData) -> list[str]:
    """Returns the names of the classes that have training images."""
    assert images.labels is not None
    names = get_class_names(images)
    return [names[label] for label in sorted(set(images.labels.tolist()))]


def describe_images(images: ImageData, config: RunConfig) -> dict[str, object]:
    """Returns a file's metadata about the images: shape, value range, and how they were converted."""
    conversion = {name: getattr(config, name) for name in CONVERSION_SETTINGS}
    return {"shape": images.shape, "range": images.value_range, **conversion}


def index_by_name(files: Sequence[File]) -> dict[str, File]:
    """Returns the files by the names of their nodes, sorted by name. Copies of a file count once."""
    files_by_name: dict[str, File] = {}
    for file in files:
        name = file.parse(NodeFields).name
        first_file = files_by_name.setdefault(name, file)
        if first_file.digest != file.digest:
            remedy = (
                "give each node a --name of its own" if file.kind == "summary" else "join into another --out"
            )
            raise DanceError(
                f"{escape_invisible(first_file.path)} and {escape_invisible(file.path)} are both the "
                f"{file.noun} of {escape_invisible(name)}, and differ; leave out the older one, or {remedy}"
            )
    return dict(sorted(files_by_name.items()))


def check_labelled_alike(files: Sequence[File]) -> None:
    """Raises DanceError if only some of these summaries or Gaussians have classes."""
    paths = {bool(file.metadata.get("classes")): escape_invisible(file.path) for file in reversed(files)}
    if len(paths) > 1:
        raise DanceError(
            f"{paths[True]} has labels, and {paths[False]} has none; make all files with --conditional, or "
            "all without"
        )


def read_common_format(files: Sequence[File]) -> tuple[tuple[int, int, int], tuple[float, float] | None]:
    """Returns the shape and the range of all files' images. Raises DanceError if they differ."""
    # Private files of 0.2.0 have no range. They come last, and take that of the others.
    reference, *other_files = sorted(files, key=lambda file: "range" not in file.metadata)
    shape = reference.parse(NodeFields).shape
    value_range = reference.parse(NodeFields).range
    for file in other_files:
        fields = file.parse(NodeFields)
        file_shape = fields.shape
        file_range = fields.range if "range" in file.metadata else value_range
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
