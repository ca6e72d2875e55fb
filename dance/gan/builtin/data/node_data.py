"""Loads the images of each D-Node: its part of a dataset, or the one folder that it alone can read.

D-Nodes have numbers from 1, as in the folder name "node-1". Their ids, which are ranks under torchrun, follow
that of the hub. Standalone pools all images in one place. In a private run even the metadata of the images
must not leak.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dance.base import slurm
from dance.base.records import convert
from dance.base.write_text import escape_invisible
from dance.data import Fit, ImageData
from dance.data.common.folder_tree import node_folder
from dance.data.common.images import describe_dataset, format_shape, get_class_names, renumber_classes
from dance.data.common.value_range import BYTES, UnclearRangeError
from dance.data.sets.in_memory import load_as_before, load_path
from dance.data.sets.partitions import partition
from dance.data.sets.sources import list_dataset_names
from dance.data.surveys import find_test_folder
from dance.distributed.groups.settings_check import Gather, gather_settings
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.config.data_paths import check_revealed
from dance.gan.builtin.data.folder_info import (
    UNREADABLE,
    FolderInfo,
    check_compatible,
    describe_folders,
    describe_skipped_files,
    gather_class_names,
)
from dance.gan.builtin.data.label_history import NEW_RUN, LabelHistory
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.common.settings import refusal

FOLDERS = "folders"  # the partition in which each D-Node brings its own images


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

    def __getitem__(self, index: Any) -> Tensor:
        return self.images[index]

    @property
    def shape(self) -> torch.Size:
        return self.images.shape


@dataclass(frozen=True, kw_only=True)
class Folders:
    """The images that were read for the partition "folders".

    A process that starts the nodes of a run reads all folders once, before it starts them.

    Attributes:
        nodes: The images by the number of their D-Node.
        public: The images in PATH/test, if there are any.
        from_datasets: Whether the caller passed datasets in place of folders.
    """

    nodes: Mapping[int, ImageData]
    public: ImageData | None
    from_datasets: bool = False


@dataclass(frozen=True, kw_only=True)
class RunData:
    """The data of a run, as one process knows it.

    Attributes:
        parts: The images of all D-Nodes, in order.
        real: The images that node 0 compares generated ones with, if there are any.
        num_classes: The number of classes; 0 without labels.
        lines: The description that this process prints.
        folders: The images that were read for `--partition folders`.
    """

    parts: Sequence[NodeData]
    real: ImageData | None
    num_classes: int
    lines: tuple[str, ...] = ()
    folders: Folders | None = None


def run_data(
    config: RunConfig,
    data: ImageData | Folders | None = None,
    gather: Gather | None = None,
    *,
    history: LabelHistory = NEW_RUN,
) -> RunData:
    """Reads and divides the data of a run: `data` if given, else the data that `config.data` names.

    `gather` all-gathers int64 vectors if each node is a process. It is None if all nodes are in this one.
    The `history` of a resumed run decides whether an ambiguous table has labels, and in which column.
    Raises ValueError or DanceError that names the problem and the remedy.
    """
    if data is None:
        check_revealed(config.data)
    if config.partition == FOLDERS:
        assert not isinstance(data, ImageData)
        name = config.data
        if config.algorithm == "standalone":
            result = _pool_parts(_load_folders(config, None, data, history))
        else:
            result = _load_folders(config, gather, data, history)
    else:
        assert not isinstance(data, Folders)
        if data is None:
            data = load_as_before(config.data, make_image_fit(config), history.had_labels)
            data = history.restore_reading(data, make_image_fit(config), partial(_divide_labels, config))
        name = data.name
        if "node-1" in data.class_names and config.resume is None:
            raise ValueError(
                f"data {name}: node-1 and the folders beside it would count as classes; add --partition "
                "folders so that each D-Node reads its own, or rename them"
            )
        result = _divide_dataset(config, data, is_rank=gather is not None)
    _check_data_fits(config, result, name)
    return result


def _divide_labels(config: RunConfig, data: ImageData) -> list[Tensor | None]:
    return [part.labels for part in divide_into_parts(config, data, local_nodes=())]


def _divide_dataset(config: RunConfig, data: ImageData, *, is_rank: bool) -> RunData:
    """Divides one dataset among the D-Nodes. `is_rank` says that this process is one node of several."""
    check_labels(data)
    data = hide_private_metadata(config, data)
    local_nodes = {int(os.environ["RANK"])} if is_rank else None
    parts = divide_into_parts(config, data, local_nodes)
    lines: tuple[str, ...] = ()
    if local_nodes is None or 0 in local_nodes:
        lines = (f"{escape_invisible(data.name)}: {describe_dataset(data)}",)
    return RunData(parts=parts, real=data, num_classes=data.num_classes, lines=lines)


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


def make_image_fit(config: RunConfig) -> Fit:
    """Returns the size, channels and range that images of a folder are converted to."""
    pad = config.image_fit == "pad"
    return Fit(
        size=config.image_size, pad=pad, channels=config.image_channels, value_range=config.image_range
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
    config: RunConfig, data: ImageData, local_nodes: Container[int] | None = None
) -> list[NodeData]:
    """Returns each D-Node's images, or one part if they are pooled. Raises ValueError if one has too few.

    If the ids `local_nodes` are given, all other nodes get meta tensors.
    """
    parts = []
    for node, index_array in enumerate(_partition_indices(config, data), start=first_d_node(config)):
        indices = torch.from_numpy(np.asarray(index_array))
        labels = None if data.labels is None else data.labels[indices]
        if local_nodes is None or config.algorithm == "standalone" or node in local_nodes:
            images = data.images[indices]
        else:
            images = torch.empty(len(indices), *data.shape, device="meta")
        source = data.source if len(indices) else None
        parts.append(NodeData(images=images, labels=labels, class_names=data.class_names, source=source))
    return parts


def _partition_indices(config: RunConfig, data: ImageData) -> Sequence[NDArray[np.int64]]:
    """Returns the indices of the images in each part."""
    if config.algorithm == "standalone":
        num_parts = 1
        method = "iid"
        batch_size = config.batch_size * config.d_nodes
    else:
        num_parts = config.d_nodes
        method = config.partition
        batch_size = config.batch_size
    if is_one_node(config):
        empty_parts = [np.arange(0) for _ in range(num_parts - 1)]
        return [np.arange(len(data.images)), *empty_parts]
    labels_or_count = len(data.images) if data.labels is None else data.labels
    parts = partition(labels_or_count, method, num_parts, config.seed)
    _check_sizes(config, batch_size, [len(indices) for indices in parts], f"{data.name} ({method})")
    return parts


def first_d_node(config: RunConfig) -> int:
    """Returns the id of the first D-Node, which follows the hub."""
    return 0 if config.algorithm == "gossip-gan" else 1


def _check_sizes(config: RunConfig, batch_size: int, counts: Sequence[int], data_name: str) -> None:
    """Raises ValueError if a D-Node has too few images: for a batch, or for fitting Gaussians."""
    min_count = min(counts)
    problem = f"D-Node {counts.index(min_count) + 1} of {len(counts)} holds only {min_count} of {data_name}"
    remedy = "use fewer --d-nodes"
    if config.algorithm == "gaussians":
        if min_count < MIN_CLUSTER_IMAGES:
            raise ValueError(
                f"{config.algorithm}: a node needs {MIN_CLUSTER_IMAGES} images, but {problem}; {remedy}"
            )
    elif min_count < batch_size:
        # A pooled run multiplies the flag's value by the number of nodes.
        max_flag_value = min_count * config.batch_size // batch_size
        if max_flag_value:
            remedy = f"use --batch-size {max_flag_value}, or fewer --d-nodes"
        raise ValueError(f"batch_size: {batch_size} images per batch, but {problem}; {remedy}")


def _load_folders(
    config: RunConfig, gather: Gather | None, folders: Folders | None, history: LabelHistory
) -> RunData:
    """Reads the folders of this process's nodes, unless they are given, and learns the others' sizes."""
    root = Path(config.data).expanduser()
    first_id = first_d_node(config)
    local_nodes = list(range(first_id + config.d_nodes)) if gather is None else [int(os.environ["RANK"])]
    read_error = None
    if folders is None:
        folders, read_error = _read_folders(config, root, local_nodes, history)
    classes: tuple[str, ...] = ()
    if config.conditional and not config.is_private:
        folders, classes = _unify_classes(folders, gather)

    # All nodes exchange their infos before any of them raises, so that none waits for a failed one.
    all_infos = _exchange_infos(config, folders, local_nodes, gather, has_failed=read_error is not None)
    _raise_read_errors(config, root, all_infos, read_error)
    infos = all_infos[first_id:]
    if config.conditional and len({info.classes_digest for info in infos}) > 1:
        folders = _sort_classes(folders)
        infos = _exchange_infos(config, folders, local_nodes, gather, has_failed=False)[first_id:]
    local_data = {
        number: data for number, data in folders.nodes.items() if first_id + number - 1 in local_nodes
    }
    test_data = folders.public if 0 in local_nodes else None
    if config.conditional and test_data is not None:
        test_data = _adopt_class_order(test_data, infos[0])
    _check_folders(config, root, infos, test_data, from_datasets=folders.from_datasets)

    parts = [_make_part(local_data.get(number), info, classes) for number, info in enumerate(infos, start=1)]
    lines = describe_skipped_files(local_data)
    if 0 in local_nodes:
        lines.insert(0, describe_folders(config.data, infos, test_data))
    return RunData(
        parts=parts, real=test_data, num_classes=infos[0].num_classes, lines=tuple(lines), folders=folders
    )


def _exchange_infos(
    config: RunConfig,
    folders: Folders,
    local_nodes: Sequence[int],
    gather: Gather | None,
    *,
    has_failed: bool,
) -> list[FolderInfo]:
    """Returns the infos of all nodes, by node id."""
    numbers = [node - first_d_node(config) + 1 for node in local_nodes]
    infos = [_make_info(config, folders.nodes.get(number), has_failed=has_failed) for number in numbers]
    if gather is None:
        return infos
    # With their nodes the messages differ, so all of them arrive.
    messages = gather_settings({"node": local_nodes[0], **asdict(infos[0])}, gather)
    return infos if messages is None else convert(messages, list[FolderInfo])


def _sort_classes(folders: Folders) -> Folders:
    """Numbers the classes by name, so that nodes with equal names agree without sending them.

    Folders are sorted before their accents are composed, and the labels of a table afterwards.
    """

    def sort(data: ImageData) -> ImageData:
        if data.labels is None or not data.class_names:
            return data
        return renumber_classes(data, tuple(sorted(data.class_names)))

    nodes = {number: sort(data) for number, data in folders.nodes.items()}
    return replace(folders, nodes=nodes, public=None if folders.public is None else sort(folders.public))


def _adopt_class_order(test_data: ImageData, node: FolderInfo) -> ImageData:
    """Numbers the test images' classes like a node's, whose order is that of a table or of folders."""
    if test_data.labels is None or FolderInfo.from_data(test_data).classes_digest == node.classes_digest:
        return test_data
    names = test_data.class_names
    for order in (sorted(names), sorted(names, key=partial(unicodedata.normalize, "NFD"))):
        info = FolderInfo.from_data(replace(test_data, class_names=tuple(order)))
        if info.classes_digest == node.classes_digest:
            return renumber_classes(test_data, tuple(order))
    return test_data


def _make_info(config: RunConfig, data: ImageData | None, *, has_failed: bool) -> FolderInfo:
    """Returns the description that a node sends of its images. A G-Node has no `data`."""
    info = FolderInfo() if data is None else FolderInfo.from_data(data)
    if has_failed:
        return replace(info, num_images=UNREADABLE)
    if config.is_private and info.num_images > 0:  # The true number of images is private.
        return replace(info, num_images=config.batch_size)
    return info


def _raise_read_errors(
    config: RunConfig, root: Path, infos: Sequence[FolderInfo], local_error: DanceError | None
) -> None:
    """Raises DanceError if this or another process could not read its images. `infos` are by node id."""
    ranges = [info.value_range for info in infos if info.value_range is not None]
    if isinstance(local_error, UnclearRangeError) and ranges:
        low, high = ranges[0]
        raise DanceError(
            f"{local_error}. By the images of other nodes it is --image-range {low:g} {high:g}"
        ) from local_error
    if local_error is not None:
        raise local_error
    for node, info in enumerate(infos):
        if info.num_images == UNREADABLE:
            number = node - first_d_node(config) + 1
            folder = f"node-{number}" if number > 0 else str(root / "test")
            raise DanceError(
                f"partition folders: the images of {folder} cannot be read; its own terminal says why"
            )


def _check_folders(
    config: RunConfig,
    root: Path,
    infos: Sequence[FolderInfo],
    test_data: ImageData | None,
    *,
    from_datasets: bool,
) -> None:
    """Checks that the images of all D-Nodes are enough, and that they fit each other and the test images."""
    check_compatible(infos, conditional=config.conditional)
    location = "its dataset" if from_datasets else f"its folder below {root}"
    _check_sizes(config, config.batch_size, [info.num_images for info in infos], f"the images in {location}")
    if test_data is not None and test_data.shape != infos[0].shape:
        location = "test" if from_datasets else str(root / "test")
        raise DanceError(
            f"{location}: images are {format_shape(test_data.shape)}, of node-1 "
            f"{format_shape(infos[0].shape)}; add --image-size and --image-channels"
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


def _unify_classes(folders: Folders, gather: Gather | None) -> tuple[Folders, tuple[str, ...]]:
    """Numbers the classes of the caller's datasets alike, though a node may lack some.

    Returns the renumbered data and the names of all classes. Data from real folders stays as it is.
    """
    labelled_data = {}
    if folders.from_datasets:
        labelled_data = {number: data for number, data in folders.nodes.items() if data.labels is not None}
    classes = gather_class_names(list(labelled_data.values()), gather)
    if classes is None:
        return folders, ()
    nodes = dict(folders.nodes)
    for number, data in labelled_data.items():
        nodes[number] = renumber_classes(data, classes)
    test_data = folders.public
    if test_data is not None and test_data.labels is not None:
        if set(get_class_names(test_data)) <= set(classes):
            test_data = renumber_classes(test_data, classes)
        else:
            test_data = replace(test_data, labels=None, test_labels=None, num_classes=0, class_names=())
    return replace(folders, nodes=nodes, public=test_data), classes


def _read_folders(
    config: RunConfig, root: Path, local_nodes: Container[int], history: LabelHistory
) -> tuple[Folders, DanceError | None]:
    """Reads the folders of this process's nodes. Returns those that it could read, and the error if any."""
    nodes = {}
    test_data = None
    read_error: DanceError | None = None
    try:
        for number in range(1, config.d_nodes + 1):
            if first_d_node(config) + number - 1 not in local_nodes:
                continue
            folder = node_folder(root, number, alone=_is_only_d_node_on_machine(config))
            try:
                nodes[number] = _read_folder(config, folder, history)
            except UnclearRangeError as error:
                # Read on: the range of the other nodes' images is the remedy.
                if read_error is None:
                    read_error = error
        if read_error is None and 0 in local_nodes and root.is_dir():
            # These are public images for evaluation at node 0; without them nothing is measured.
            test_path = find_test_folder(root)
            if test_path is not None:
                test_data = _read_folder(config, test_path, history)
    except DanceError as error:
        read_error = error
    return Folders(nodes=nodes, public=test_data), read_error


def _read_folder(config: RunConfig, folder: Path, history: LabelHistory) -> ImageData:
    fit = make_image_fit(config)
    data = load_path(folder, fit, history.had_labels)
    data = history.restore_reading(data, fit, lambda reading: [reading.labels])
    return hide_private_metadata(config, data)


def _pool_parts(data: RunData) -> RunData:
    """Concatenates all parts into one, which has labels only if every part has."""
    images = torch.cat([part.images for part in data.parts])
    part_labels = [part.labels for part in data.parts if part.labels is not None]
    labels = torch.cat(part_labels) if len(part_labels) == len(data.parts) else None
    return replace(data, parts=[NodeData(images=images, labels=labels)])


def _is_only_d_node_on_machine(config: RunConfig) -> bool:
    """Returns whether this process is the only D-Node that torchrun started on its machine."""
    if not under_torchrun() or config.simulate:
        return config.d_nodes == 1
    task = slurm.find_task(int(os.environ["WORLD_SIZE"]))
    if task is not None and str(task.rank) == os.environ["RANK"]:
        return sum(rank >= first_d_node(config) for rank in task.machine_ranks) == 1
    first_rank = int(os.environ["RANK"]) - int(os.environ.get("LOCAL_RANK", "0"))
    end_rank = first_rank + int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    return end_rank - max(first_rank, first_d_node(config)) == 1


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
