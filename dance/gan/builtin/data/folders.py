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


@dataclass(frozen=True)
class FolderInfo:
    """What the others learn of a node's images. ``value_range`` is None for those of 8 bits."""

    num_images: int
    shape: tuple[int, int, int]
    num_classes: int
    classes_digest: str
    value_range: tuple[float, float] | None


def _hash_names(names: Sequence[str]) -> str:
    return hash_bytes("\0".join(names).encode(errors="surrogateescape"))


def gather_infos(config: RunConfig, datasets: Datasets, gather: Gather) -> list[FolderInfo]:
    """Returns the info of each D-Node. A private run keeps the true numbers of images to itself."""
    local_infos = []
    for number in sorted(datasets.keys() - {TEST}):
        data = datasets[number]
        count = config.batch_size if config.is_private else len(data.images)
        digest = _hash_names(data.class_names)
        local_infos.append(asdict(FolderInfo(count, data.shape, data.num_classes, digest, data.value_range)))
    return convert(list(chain.from_iterable(gather(local_infos))), list[FolderInfo])


def join_classes(datasets: Datasets, gather: Gather, *, shares: bool) -> tuple[Datasets, tuple[str, ...]]:
    """Numbers the classes of all nodes alike, though a node may lack some, and also returns their names.

    Only a process that ``shares`` tells the others the names of its classes, and changes its labels.
    """
    labelled = {number: data for number, data in datasets.items() if shares and data.labels is not None}
    local_classes = [get_class_names(data) for number, data in labelled.items() if number != TEST]
    class_lists = set(convert(list(chain.from_iterable(gather(local_classes))), list[tuple[str, ...]]))
    if not class_lists:
        return datasets, ()
    all_names = list(chain.from_iterable(class_lists))
    classes = tuple(all_names) if len(class_lists) == 1 else index_classes([all_names]).names
    for number, data in labelled.items():
        if set(get_class_names(data)) <= set(classes):
            labelled[number] = renumber_classes(data, classes)
        else:  # These are test images.
            labelled[number] = replace(data, labels=None, test_labels=None, num_classes=0, class_names=())
    return {**datasets, **labelled}, classes


def order_classes(datasets: Datasets, infos: Sequence[FolderInfo]) -> Datasets:
    """Gives equal names of classes one order, without sending them: that of all D-Nodes, or else sorted.

    The orders may differ, since folders are sorted before their accents are composed, and labels afterwards.
    """
    digests = {info.classes_digest for info in infos}
    ordered = {}
    for number, data in datasets.items():
        names = data.class_names
        orders = [sorted(names)]
        if len(digests) == 1:
            orders = [list(names), *orders, sorted(names, key=partial(unicodedata.normalize, "NFD"))]
            orders = [order for order in orders if _hash_names(order) in digests]
        if data.labels is not None and orders and orders[0] != list(names):
            ordered[number] = renumber_classes(data, tuple(orders[0]))
    return {**datasets, **ordered}


def check_compatible(infos: Sequence[FolderInfo], test_data: ImageData | None, *, conditional: bool) -> None:
    """Raises DanceError that names the first images that differ in shape, classes or range."""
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
    for name, info in named_infos.items():
        are_alike = info.num_classes == first.num_classes and info.classes_digest == first.classes_digest
        if conditional and not are_alike:
            raise DanceError(
                f"partition folders: the classes (sub-folders) of {name} are not those of node-1; a "
                "conditional run needs the same names at every node, empty folders where a class is missing "
                "(a Dataset needs labels, and names its classes in the attribute `classes`)"
            )
    owners = {info.value_range: name for name, info in named_infos.items() if info.value_range is not None}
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
