"""With the partition "folders" each D-Node has its own images. The nodes describe them to each other.

D-Nodes have numbers from 1, as in the folder name "node-1". The number 0 stands for the hub's test images.
"""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from dance.base.records import convert
from dance.base.store import hash_bytes
from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common import images
from dance.data.common.images import format_shape, get_class_names, renumber_classes
from dance.data.common.labels import index_classes
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.common.descriptions import Description, blaming

TEST = 0
Datasets = Mapping[int, ImageData]  # those of this process, by number
Gather = Callable[[Any], list[Any]]  # takes a JSON value, and returns that of each process
_NUM_PROJECTIONS = 4
_MAX_LISTED_NODES = 8  # whose numbers of images are printed


def gather_alone(value: object) -> list[Any]:
    """The `Gather` of a process that has all nodes."""
    return [json.loads(json.dumps(value))]


def find_differing_node(matrix: Tensor, tolerance: float, gather: Gather) -> int | None:
    """Returns the first node whose matrix differs from node 0's, judging by a few random projections."""
    generator = torch.Generator().manual_seed(0)
    num_rows, num_columns = matrix.shape
    projections = []
    for _ in range(_NUM_PROJECTIONS):
        row_signs = torch.randint(2, (num_rows,), generator=generator).to(matrix) * 2 - 1
        column_signs = torch.randint(2, (num_columns,), generator=generator).to(matrix) * 2 - 1
        projections.append(float(row_signs @ matrix @ column_signs) / matrix.numel() ** 0.5)
    rows = torch.tensor(gather(projections), dtype=torch.float64)
    return next((node for node, row in enumerate(rows) if ((row - rows[0]).abs() > tolerance).any()), None)


@dataclass(frozen=True, kw_only=True)
class FolderInfo(Description):
    """A D-Node tells its number of images, and mostly only digests of its classes' names."""

    size: tuple[int, int]
    num_images: int
    num_classes: int
    order_digest: str  # of the names in the order of their labels
    classes_digest: str  # of the sorted names

    @property
    def shape(self) -> tuple[int, int, int]:
        return self.channels, *self.size


def _hash_names(names: Sequence[str]) -> str:
    return hash_bytes("\0".join(names).encode(errors="surrogateescape"))


def gather_infos(config: RunConfig, datasets: Datasets, gather: Gather, *, shares: bool) -> list[FolderInfo]:
    """Returns the info of each D-Node. A process that ``shares`` names its classes in a conditional run.

    A private run keeps those names and the true numbers of images to itself.
    """
    tells_names = shares and config.conditional and not config.is_private
    local_infos = [
        FolderInfo(
            channels=data.shape[0],
            class_names=list(get_class_names(data)) if tells_names else [],
            value_range=None if data.value_range is None else list(data.value_range),
            size=data.shape[1:],
            num_images=config.batch_size if config.is_private else len(data.images),
            num_classes=data.num_classes,
            order_digest=_hash_names(data.class_names),
            classes_digest=_hash_names(sorted(data.class_names)),
        )
        for number, data in sorted(datasets.items())
        if number != TEST
    ]
    infos = []
    for number, fields in enumerate(chain.from_iterable(gather(list(map(asdict, local_infos)))), start=1):
        with blaming(f"node-{number}"):
            infos.append(convert(fields, FolderInfo))
    return infos


def number_classes(datasets: Datasets, infos: Sequence[FolderInfo]) -> tuple[Datasets, tuple[str, ...]]:
    """Numbers the classes of all nodes alike, and also returns their names if all nodes have told them.

    Only then may a node lack some classes; otherwise that raises DanceError.
    """
    labelled = {number: data for number, data in datasets.items() if data.labels is not None}
    class_lists = {tuple(info.class_names) for info in infos}
    if () in class_lists:
        _check_classes(infos)
        return {**datasets, **{number: _order_classes(data, infos) for number, data in labelled.items()}}, ()
    all_names = list(chain.from_iterable(class_lists))
    classes = tuple(all_names) if len(class_lists) == 1 else index_classes([all_names]).names
    for number, data in labelled.items():
        if set(get_class_names(data)) <= set(classes):
            labelled[number] = renumber_classes(data, classes)
        else:  # These are test images.
            labelled[number] = replace(data, labels=None, test_labels=None, num_classes=0, class_names=())
    return {**datasets, **labelled}, classes


def _check_classes(infos: Sequence[FolderInfo]) -> None:
    for number, info in enumerate(infos, start=1):
        if (info.num_classes, info.classes_digest) != (infos[0].num_classes, infos[0].classes_digest):
            raise DanceError(
                f"partition folders: the classes (sub-folders) of node-{number} are not those of node-1; a "
                "conditional run needs the same names at every node, empty folders where a class is missing "
                "(a Dataset needs labels, and names its classes in the attribute `classes`)"
            )


def _order_classes(data: ImageData, infos: Sequence[FolderInfo]) -> ImageData:
    """Gives equal names of classes one order, without sending them: that of all D-Nodes, or else sorted.

    The orders may differ, since folders are sorted before their accents are composed, and labels afterwards.
    """
    digests = {info.order_digest for info in infos}
    names = list(data.class_names)
    order = sorted(names)
    if len(digests) == 1:
        orders = [names, order, sorted(names, key=partial(unicodedata.normalize, "NFD"))]
        order = next((order for order in orders if _hash_names(order) in digests), names)
    return data if order == names else renumber_classes(data, tuple(order))


def check_compatible(infos: Sequence[FolderInfo], test_data: ImageData | None) -> None:
    """Raises DanceError that names the first images that differ in shape or range."""
    first = infos[0]
    named_infos = {f"node-{number}": info for number, info in enumerate(infos, start=1)}
    shapes = {name: info.shape for name, info in named_infos.items()}
    for name, shape in (shapes if test_data is None else shapes | {"test": test_data.shape}).items():
        if shape != first.shape:
            flags = _suggest_flags(shape, first.shape)
            raise DanceError(
                f"partition folders: images of {name} are {format_shape(shape)}, of node-1 "
                f"{format_shape(first.shape)}; add {flags}, the same at every node"
            )
    owners = {bounds: name for name, info in named_infos.items() if (bounds := info.black_and_white)}
    if len(owners) > 1:
        phrases = [f"{name} has {low:,g} and {high:,g}" for (low, high), name in owners.items()]
        raise DanceError(
            f"partition folders: for black and white {phrases[0]}, {phrases[1]}, as their images' values "
            "tell; save them alike, or add --image-range LOW HIGH, the same at every node"
        )


def _suggest_flags(shape: Sequence[int], other_shape: Sequence[int]) -> str:
    """Returns the flags that convert images of both shapes to a common one."""
    flags = []
    if shape[1:] != other_shape[1:]:
        flags.append(f"--image-size {images.suggest_image_size((*shape[1:], *other_shape[1:]))}")
    if shape[0] != other_shape[0]:
        flags.append("--image-channels 3")
    return " ".join(flags)


def describe_folders(name: str, infos: Sequence[FolderInfo], test_data: ImageData | None) -> str:
    """Returns one line about the images of all D-Nodes, and about the test images."""
    listed_infos = infos[:_MAX_LISTED_NODES]
    counts = [f"node-{number} {info.num_images:,}" for number, info in enumerate(listed_infos, start=1)]
    if len(infos) > _MAX_LISTED_NODES:
        counts.append(f"{len(infos) - _MAX_LISTED_NODES} more")
    total = images.format_count(sum(info.num_images for info in infos), "image")
    line = f"{escape_invisible(name)}: {total}, {format_shape(infos[0].shape)} ({', '.join(counts)})"
    return line if test_data is None else f"{line}; compared with {images.describe_dataset(test_data)}"


def describe_skipped_files(datasets: Datasets) -> list[str]:
    """Returns a line for each D-Node that has skipped files of its folder."""
    texts = {number: images.format_left_out(data.left_out) for number, data in datasets.items() if number}
    return [f"node-{number}: {text.removeprefix('; ')}" for number, text in texts.items() if text]
