"""The images of each D-Node: its part of a dataset, or those that it alone can read.

Standalone pools all images in one place. In a private run even the metadata of the images must not leak.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import describe_dataset, renumber_classes
from dance.data.common.value_range import BYTES
from dance.data.sets.in_memory import load_as_before
from dance.data.sets.partitions import partition
from dance.data.sets.sources import list_dataset_names
from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.data_paths import check_revealed
from dance.gan.builtin.data import folders
from dance.gan.builtin.data.folders import TEST, Datasets, FolderInfo, Gather
from dance.gan.builtin.data.label_history import NEW_RUN, LabelHistory
from dance.gan.builtin.data.reading import FOLDERS as FOLDERS
from dance.gan.builtin.data.reading import find_rank, list_local_numbers, read_folders
from dance.gan.builtin.data.reading import make_image_fit as make_image_fit
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.common.settings import refusal


@dataclass(frozen=True, kw_only=True)
class NodeData:
    """One D-Node's private images.

    Attributes:
        images: (n, c, h, w). For a node in another process it is a meta tensor, which has only a shape.
        labels: (n,), or None.
        class_names: The names of the labels, as nodes may number their classes differently.
        source: The path that the images were read from, if any.
    """

    images: Tensor
    labels: Tensor | None = None
    class_names: tuple[str, ...] = ()
    source: Path | None = None

    def __len__(self) -> int:
        return len(self.images)

    @property
    def shape(self) -> torch.Size:
        return self.images.shape


@dataclass(frozen=True, kw_only=True)
class RunData:
    """The data of a run, as one process knows it.

    Attributes:
        parts: The images of all D-Nodes, in order.
        real: The images that node 0 compares generated ones with, if there are any.
        num_classes: The number of classes; 0 without labels.
        lines: The description that this process prints.
        value_range: The values of black and white in the nodes' own images, unless they have 8 bits.
    """

    parts: Sequence[NodeData]
    real: ImageData | None
    num_classes: int
    lines: tuple[str, ...] = ()
    value_range: tuple[float, float] | None = None


def read_files(config: RunConfig, history: LabelHistory = NEW_RUN) -> ImageData | Datasets:
    """Reads what `config.data` names. The `history` decides which labels an ambiguous table has."""
    check_revealed(config.data)
    if config.partition == FOLDERS:
        return read_folders(config, history)
    images = load_as_before(config.data, make_image_fit(config), history.had_labels)
    return history.restore_reading(images, make_image_fit(config), partial(_divide_labels, config))


def run_data(
    config: RunConfig,
    images: ImageData | Datasets | None = None,
    gather: Gather = folders.gather_alone,
    *,
    shares_classes: bool = True,
) -> RunData:
    """Divides the images, or describes them to the other processes. Without any it calls `read_files`.

    Only the Datasets of a caller may lack classes, and so a process that has those ``shares_classes``.
    Raises ValueError or DanceError that names the problem and the remedy.
    """
    if images is None:
        return run_data(config, read_files(config), gather, shares_classes=False)
    if isinstance(images, ImageData):
        data = _divide_dataset(config, images)
    else:
        data = _join_folders(config, images, gather, shares_classes=shares_classes)
    name = images.name if isinstance(images, ImageData) else config.data
    counts = {f"D-Node {number} of {len(data.parts)}": len(part) for number, part in enumerate(data.parts, 1)}
    check_sizes(config, counts, "use fewer --d-nodes")
    _check_data_fits(config, data, name)
    return data


def describe_images(config: RunConfig, data: RunData) -> dict[str, Any]:
    """Returns a checkpoint's metadata about the run's images: shape, classes and range."""
    class_lists = [each.class_names for each in (data.real, *data.parts) if each is not None]
    numbers = tuple(map(str, range(config.num_classes)))
    class_names = next((names for names in class_lists if len(names) == config.num_classes), numbers)
    value_range = (data.real and data.real.value_range) or data.value_range
    if is_private(config):  # a range measured on the images would reveal something about them
        value_range = declared_range(config)
    return {
        "shape": list(data.parts[0].shape[1:]),
        "class_names": list(class_names) if config.conditional else [],
        "range": None if value_range is None else list(value_range),
    }


def _divide_labels(config: RunConfig, data: ImageData) -> list[Tensor | None]:
    return [part.labels for part in divide_into_parts(config, data, local_numbers=())]


def _divide_dataset(config: RunConfig, data: ImageData) -> RunData:
    if "node-1" in data.class_names and config.resume is None:
        raise ValueError(
            f"data {data.name}: node-1 and the folders beside it would count as classes; add --partition "
            "folders so that each D-Node reads its own, or rename them"
        )
    check_labels(data)
    data = hide_private_metadata(config, data)
    parts = divide_into_parts(config, data, list_local_numbers(config))
    is_hub = find_rank(config) in (None, HUB)
    lines = (f"{escape_invisible(data.name)}: {describe_dataset(data)}",) if is_hub else ()
    return RunData(parts=parts, real=data, num_classes=data.num_classes, lines=lines)


def _join_folders(config: RunConfig, datasets: Datasets, gather: Gather, *, shares_classes: bool) -> RunData:
    for data in datasets.values():
        check_labels(data)
    datasets = {number: hide_private_metadata(config, data) for number, data in datasets.items()}
    infos = folders.gather_infos(config, datasets, gather, shares=shares_classes)
    folders.check_compatible(infos, datasets.get(TEST))
    classes: tuple[str, ...] = ()
    if config.conditional:
        datasets, classes = folders.number_classes(datasets, infos)
    test_data = datasets.get(TEST)

    parts = [_make_part(datasets.get(number), info, classes) for number, info in enumerate(infos, start=1)]
    lines = folders.describe_skipped_files(datasets)
    if find_rank(config) in (None, HUB):
        lines.insert(0, folders.describe_folders(config.data, infos, test_data))
    return RunData(
        parts=[_pool(parts)] if config.algorithm == "standalone" else parts,
        real=test_data,
        num_classes=len(classes) or infos[0].num_classes,
        lines=tuple(lines),
        value_range=next((info.black_and_white for info in infos if info.value_range), None),
    )


def _make_part(data: ImageData | None, info: FolderInfo, classes: tuple[str, ...]) -> NodeData:
    """Returns the part of a local D-Node from its `data`, or that of a remote one as meta tensors."""
    if data is not None:
        return NodeData(
            images=data.images, labels=data.labels, class_names=data.class_names, source=data.source
        )
    images = torch.empty(info.num_images, *info.shape, device="meta")
    labels = torch.empty(info.num_images, dtype=torch.int64, device="meta") if info.num_classes > 0 else None
    return NodeData(images=images, labels=labels, class_names=classes)


def _pool(parts: Sequence[NodeData]) -> NodeData:
    """Returns the images of all parts, with labels only if every part has some."""
    part_labels = [part.labels for part in parts if part.labels is not None]
    labels = torch.cat(part_labels) if len(part_labels) == len(parts) else None
    images = torch.cat([part.images for part in parts])
    return NodeData(images=images, labels=labels, class_names=parts[0].class_names)


def _check_data_fits(config: RunConfig, data: RunData, name: str) -> None:
    """Raises ValueError if the data lacks the labels or the classes that the config needs."""
    has_labels = all(part.labels is not None for part in data.parts)
    if config.algorithm == "fl-gan" and config.flgan.weights == "fegan":
        remedy = "use --flgan.weights images"
        if not has_labels:
            raise refusal("flgan.weights", f"fegan needs labelled data, {name} has none; {remedy}")
        if config.partition == FOLDERS:
            problem = "fegan needs classes that all nodes number alike, unlike --partition folders"
            raise refusal("flgan.weights", f"{problem}; {remedy}")
    if not config.conditional:
        return
    if not has_labels:
        remedy = "use a folder with a sub-folder for each class, or drop --conditional"
        raise refusal("conditional", f"the images of {name} have no labels; {remedy}")
    if config.num_classes in (0, data.num_classes):
        return
    if config.resume is not None:
        raise ValueError(
            f"resume: the run has {config.num_classes} classes, and {name} has {data.num_classes}; give "
            "data with the run's classes, or start without --resume"
        )
    raise refusal("num_classes", f"{config.num_classes}, but the data has {data.num_classes}; drop it")


def check_labels(data: ImageData) -> None:
    """Raises ValueError for labels that are not class indices, as a user's ImageData may have."""
    for labels in (data.labels, data.test_labels):
        if labels is None or not len(labels):
            continue
        if labels.is_floating_point() or labels.min() < 0 or labels.max() >= data.num_classes:
            raise ValueError(
                f"labels of {escape_invisible(data.name)} go from {labels.min():g} to {labels.max():g}, but "
                f"the data has {data.num_classes} classes; number them 0, 1, ... as int64, or let "
                f"`from_dataset` do so"
            )


def adopt_num_classes(config: RunConfig, data: RunData) -> RunConfig:
    """Returns the config, for a conditional run with the number of classes of its data."""
    if not config.conditional:
        return config
    num_shares = len(config.label_shares)
    if num_shares not in (0, data.num_classes):
        raise refusal("label_shares", f"{num_shares} shares for {data.num_classes} classes; give one each")
    return replace(config, num_classes=data.num_classes)


def divide_into_parts(
    config: RunConfig, data: ImageData, local_numbers: Container[int] | None = None
) -> list[NodeData]:
    """Returns each D-Node's images, or one part if they are pooled.

    If `local_numbers` are given, all other D-Nodes get meta tensors.
    """
    parts = []
    for number, index_array in enumerate(_partition_indices(config, data), start=1):
        indices = torch.from_numpy(np.asarray(index_array))
        labels = None if data.labels is None else data.labels[indices]
        if local_numbers is None or number in local_numbers:
            images = data.images[indices]
        else:
            images = torch.empty(len(indices), *data.shape, device="meta")
        source = data.source if len(indices) else None
        parts.append(NodeData(images=images, labels=labels, class_names=data.class_names, source=source))
    return parts


def _partition_indices(config: RunConfig, data: ImageData) -> Sequence[NDArray[np.int64]]:
    """Returns the indices of the images in each part."""
    if is_one_node(config):
        empty_parts = [np.arange(0) for _ in range(config.d_nodes - 1)]
        return [np.arange(len(data.images)), *empty_parts]
    labels_or_count = len(data.images) if data.labels is None else data.labels
    if config.algorithm == "standalone":
        return partition(labels_or_count, "iid", 1, config.seed)
    return partition(labels_or_count, config.partition, config.d_nodes, config.seed)


def check_sizes(config: RunConfig, counts: Mapping[str, int], remedy: str) -> None:
    """Raises ValueError if a node has too few images for Gaussians or a batch. ``counts`` are by its name."""
    if config.is_private:  # The counts are secret, and sums need no minimum.
        return
    name, count = min(counts.items(), key=itemgetter(1))
    problem = f"{escape_invisible(name)} holds only {count}"
    if (config.algorithm == "gaussians" or config.paints) and count < MIN_CLUSTER_IMAGES:
        method = "gaussians" if config.algorithm == "gaussians" else "--model painter"
        raise ValueError(f"{method}: a node needs {MIN_CLUSTER_IMAGES} images, but {problem}; {remedy}")
    num_pooled = config.d_nodes if config.algorithm == "standalone" else 1
    batch_size = config.batch_size * num_pooled
    if config.algorithm != "gaussians" and count < batch_size:
        if count >= num_pooled:
            remedy = f"use --batch-size {count // num_pooled}, or {remedy}"
        raise refusal("batch_size", f"{batch_size} images per batch, but {problem}; {remedy}")


def is_private(config: RunConfig) -> bool:
    """Returns whether a run protects its images; on a public dataset it only simulates that."""
    return config.is_private and (config.data not in list_dataset_names() or config.partition == FOLDERS)


def is_one_node(config: RunConfig) -> bool:
    """Returns whether all images stay at one node, as those of a single private dataset do.

    Under any split one more image would move others between nodes, which the privacy guarantee forbids.
    """
    return is_private(config) and config.partition != FOLDERS


def declared_range(config: RunConfig) -> tuple[float, float] | None:
    """Returns `ImageData.value_range` of a private run, which must not reveal the images' bit depth."""
    if not config.image_range or tuple(config.image_range) == BYTES:
        return None
    low, high = config.image_range
    return float(low), float(high)


def hide_private_metadata(config: RunConfig, data: ImageData) -> ImageData:
    """Gives private images the value range and the number of classes that the config declares.

    Values that were inferred from the images would reveal something about them. Raises DanceError if the
    images were scaled by an inferred range. The data of a run that is not private is returned unchanged.
    """
    if not is_private(config):
        return data
    config_range = None if config.image_range is None else tuple(config.image_range)
    if data.value_range not in (None, config_range):
        raise DanceError(
            f"{escape_invisible(data.name)}: the values of black and white follow from the images, and would "
            f"reveal something of them; name them, for example --image-range 0 4095"
        )
    classes = data.class_names
    if not classes:
        classes = tuple(str(label) for label in range(data.num_classes))
    data = replace(data, value_range=declared_range(config), class_names=classes)

    # If the images have only some of the classes "0", "1", ..., hide which ones are missing.
    all_classes = tuple(str(label) for label in range(config.num_classes))
    if data.labels is None or len(classes) == len(all_classes) or not set(classes) <= set(all_classes):
        return data
    return renumber_classes(data, all_classes)
