"""The descriptions of their images that nodes exchange under `--partition folders`.

Each D-Node reads only its own folder: node-1, node-2 and so on. Before training, the nodes all-gather a
`FolderInfo` each and check that the folders fit together.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import (
    describe_dataset,
    format_count,
    format_left_out,
    format_shape,
    get_class_names,
    suggest_image_size,
)
from dance.data.common.labels import index_classes
from dance.distributed.groups.settings_check import Gather, gather_settings
from dance.errors import DanceError

UNREADABLE = -1  # replaces the number of images of a node that could not read them
_MAX_LISTED_NODES = 8  # the number of nodes whose image counts are printed
_DIGEST_NBYTES = 7


@dataclass(frozen=True, kw_only=True)
class FolderInfo:
    """The metadata of one node's images. The defaults describe a node without images.

    Attributes:
        num_images: The number of images, or `UNREADABLE`.
        shape: Channels, height and width.
        num_classes: The number of classes; 0 without labels.
        classes_digest: A hash of the class names.
        value_range: The values of black and white in images of more than 8 bits; otherwise None.
    """

    num_images: int = 0
    shape: tuple[int, int, int] = (0, 0, 0)
    num_classes: int = 0
    classes_digest: int = 0
    value_range: tuple[float, float] | None = None

    @classmethod
    def from_data(cls, data: ImageData) -> FolderInfo:
        class_names = "\0".join(data.class_names).encode(errors="surrogateescape")
        digest = hashlib.sha256(class_names).digest()[:_DIGEST_NBYTES]
        return cls(
            num_images=len(data.images),
            shape=data.shape,
            num_classes=data.num_classes,
            classes_digest=int.from_bytes(digest, "little"),
            value_range=data.value_range,
        )


def check_compatible(infos: Sequence[FolderInfo], *, conditional: bool) -> None:
    """Raises DanceError that names the first D-Node whose images differ in shape, classes or range."""
    reference = infos[0]
    first_node_by_range: dict[tuple[float, float], int] = {}
    for number, info in enumerate(infos, start=1):
        if info.shape != reference.shape:
            flags = _suggest_shape_flags(info.shape, reference.shape)
            raise DanceError(
                f"partition folders: images of node-{number} are {format_shape(info.shape)}, of node-1 "
                f"{format_shape(reference.shape)}; add {flags}, the same at every node"
            )
        has_same_classes = (
            info.num_classes == reference.num_classes and info.classes_digest == reference.classes_digest
        )
        if conditional and not has_same_classes:
            raise DanceError(
                f"partition folders: the classes (sub-folders) of node-{number} are not those of node-1; a "
                "conditional run needs the same names at every node, empty folders where a class is missing "
                "(a Dataset needs labels, and names its classes in the attribute `classes`)"
            )
        if info.value_range is not None:
            first_node_by_range.setdefault(info.value_range, number)
    if len(first_node_by_range) > 1:
        phrases = [
            f"node-{number} has {low:,g} and {high:,g}" for (low, high), number in first_node_by_range.items()
        ]
        raise DanceError(
            f"partition folders: for black and white {phrases[0]}, {phrases[1]}, as their images' values "
            "tell; save them alike, or add --image-range LOW HIGH, the same at every node"
        )


def _suggest_shape_flags(shape: Sequence[int], other_shape: Sequence[int]) -> str:
    """Returns the flags that convert images of both shapes to a common one."""
    channels, *sides = shape
    other_channels, *other_sides = other_shape
    flags = []
    if sides != other_sides:
        flags.append(f"--image-size {suggest_image_size((*sides, *other_sides))}")
    if channels != other_channels:
        flags.append("--image-channels 3")
    return " ".join(flags)


def describe_folders(name: str, infos: Sequence[FolderInfo], test_data: ImageData | None) -> str:
    """Returns one line about the images of all D-Nodes, and about the test images."""
    listed_infos = infos[:_MAX_LISTED_NODES]
    counts = [f"node-{number} {info.num_images:,}" for number, info in enumerate(listed_infos, start=1)]
    if len(infos) > _MAX_LISTED_NODES:
        counts.append(f"{len(infos) - _MAX_LISTED_NODES} more")
    total = format_count(sum(info.num_images for info in infos), "image")
    line = f"{escape_invisible(name)}: {total}, {format_shape(infos[0].shape)} ({', '.join(counts)})"
    if test_data is not None:
        line += f"; compared with {describe_dataset(test_data)}"
    return line


def describe_skipped_files(data_by_number: Mapping[int, ImageData]) -> list[str]:
    """Returns a line for each D-Node that has skipped files of its folder."""
    lines = []
    for number, data in data_by_number.items():
        text = format_left_out(data.left_out)
        if text:
            lines.append(f"node-{number}: {text.removeprefix('; ')}")
    return lines


def gather_class_names(datasets: Sequence[ImageData], gather: Gather | None) -> tuple[str, ...] | None:
    """Returns the union of the class names of all processes' datasets, or None if no process has any.

    `gather` all-gathers int64 vectors. It is None if there is only this process.
    """
    name_lists = {tuple(get_class_names(data)) for data in datasets}
    if gather is not None:
        messages = gather_settings({"classes": [get_class_names(data) for data in datasets]}, gather)
        if messages is not None:  # The processes differ.
            for message in messages:
                name_lists.update(tuple(class_names) for class_names in message["classes"])
    if not name_lists:
        return None
    if len(name_lists) == 1:
        return name_lists.pop()
    all_names = list(chain.from_iterable(name_lists))
    return index_classes([all_names]).names
