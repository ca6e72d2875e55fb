"""The images of each D-Node: its part of a dataset, or the one folder that it alone can read."""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dance.base.write_text import visible
from dance.data import Fit, ImageData, load, node_folder
from dance.data.folder_layout import test_folder
from dance.data.images import (
    counted,
    in_a_line,
    left_out_text,
    names_of_classes,
    renumbered,
    shape_text,
    size_to_try,
)
from dance.data.labels import classes_of
from dance.data.load import load_path
from dance.data.partitions import partition
from dance.data.sources import names
from dance.data.value_range import BYTES, UnclearRangeError
from dance.distributed.settings_check import Gather, gather_settings
from dance.errors import DanceError
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.config.settings import refusal
from dance.gan.models.gaussians import LEAST

FOLDERS = "folders"
_UNREAD = -1  # in place of a number of images, where a node could not read them
_NAMED = 8  # nodes whose numbers of images are printed


@dataclass(frozen=True, kw_only=True)
class NodeData:
    """One D-Node's private images, (n, c, h, w), and their labels, (n,), or None.

    The images of a node in another process are a meta tensor, which has a shape and no values. class_names:
    the labels' names, as nodes may number their classes differently. source: as in ImageData.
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
    """The images in the folders of D-Nodes, by their numbers from 1, and in PATH/test, if there is one.

    A process that starts the nodes of a run reads all folders once, before it starts them. given: they
    are no folders, but the datasets that a caller has passed.
    """

    nodes: Mapping[int, ImageData]
    public: ImageData | None
    given: bool = False


@dataclass(frozen=True, kw_only=True)
class RunData:
    """The parts of all D-Nodes, in order, and the real images that node 0 compares with, if there are any.

    lines: the description that this process prints. folders: the images read for `--partition folders`.
    """

    parts: Sequence[NodeData]
    real: ImageData | None
    num_classes: int
    lines: tuple[str, ...] = ()
    folders: Folders | None = None


def run_data(
    config: RunConfig, data: ImageData | Folders | None = None, gather: Gather | None = None
) -> RunData:
    """Reads and divides the data of a run, `data` if given, else that which `config.data` names.

    gather: exchanges the sizes of folders in a run over processes; None: all nodes are here.
    Raises ValueError or DanceError that names the problem and the remedy.
    """
    if config.partition == FOLDERS:
        assert not isinstance(data, ImageData)
        found, name = _from_folders(config, None if config.spec.pooled else gather, data), config.data
        found = _pooled(found) if config.spec.pooled else found
    else:
        assert not isinstance(data, Folders)
        data = data or load(config.data, fit_of(config))
        name = data.name
        check_labels(data)
        data = as_declared(config, data)
        here: Container[int] | None = None if gather is None else {int(os.environ["RANK"])}
        if gather is None and config.num_nodes > 1 and not config.simulate:
            here = ()  # other processes train; this one only checks the data
        parts = parts_of(config, data, here)
        lines = (f"{visible(name)}: {in_a_line(data)}",) if here is None or 0 in here else ()
        found = RunData(parts=parts, real=data, num_classes=data.num_classes, lines=lines)
    labelled = all(part.labels is not None for part in found.parts)
    config.spec.check_data(config, name, labelled)
    if config.conditional and not labelled:
        remedy = "use a folder with a sub-folder for each class, or drop --conditional"
        raise refusal("conditional", f"the images of {name} have no labels; {remedy}")
    if config.conditional and config.num_classes not in (0, found.num_classes):
        if config.resume is not None:
            raise ValueError(
                f"resume: the run has {config.num_classes} classes, and {name} has {found.num_classes}; give "
                "data with the run's classes, or start without --resume"
            )
        raise refusal("num_classes", f"{config.num_classes}, but the data has {found.num_classes}; drop it")
    return found


def check_labels(data: ImageData) -> None:
    """Raises ValueError for labels that are not class indices, as a user's ImageData may have."""
    for labels in (data.labels, data.test_labels):
        if labels is None or not len(labels):
            continue
        if labels.is_floating_point() or labels.min() < 0 or labels.max() >= data.num_classes:
            raise ValueError(
                f"labels of {visible(data.name)} go from {labels.min():g} to {labels.max():g}, but the data "
                f"has {data.num_classes} classes; number them 0, 1, ... as int64, or let `from_dataset` do so"
            )


def fit_of(config: RunConfig) -> Fit:
    """Returns the size, channels and range that images of a folder are converted to."""
    pad = config.image_fit == "pad"
    return Fit(
        size=config.image_size, pad=pad, channels=config.image_channels, value_range=config.image_range
    )


def with_classes(config: RunConfig, data: RunData) -> RunConfig:
    """Returns the config, for a conditional run with the number of classes of its data."""
    if config.conditional and (count := len(config.label_shares)) not in (0, data.num_classes):
        raise refusal("label_shares", f"{count} shares for {data.num_classes} classes; give one each")
    return replace(config, num_classes=data.num_classes) if config.conditional else config


def parts_of(config: RunConfig, data: ImageData, here: Container[int] | None = None) -> list[NodeData]:
    """Returns each D-Node's images (standalone: all in one part). Raises ValueError if one has too few.

    here: the nodes whose images are needed; None: all.
    """
    alone = config.spec.pooled
    labels: Any = data.labels if data.labels is not None else len(data.images)
    num_parts, spec = (1, "iid") if alone else (config.d_nodes, config.partition)
    if is_one_node(config):
        indices = [np.arange(0 if number else len(data.images)) for number in range(num_parts)]
    else:
        indices = partition(labels, spec, num_parts, config.seed)
        batch = config.batch_size * (config.d_nodes if alone else 1)
        _check_sizes(config, batch, [len(index) for index in indices], f"{data.name} ({spec})")
    parts = []
    for number, index in enumerate(indices):
        chosen = torch.from_numpy(np.asarray(index))
        own = None if data.labels is None else data.labels[chosen]
        needed = here is None or alone or first_d_node(config) + number in here
        images = data.images[chosen] if needed else torch.empty(len(index), *data.shape, device="meta")
        source = data.source if len(index) else None
        parts.append(NodeData(images=images, labels=own, class_names=data.class_names, source=source))
    return parts


def first_d_node(config: RunConfig) -> int:
    """Returns the id of the first D-Node, which follows the G-Nodes."""
    return 1 if config.spec.pooled else config.num_nodes - config.d_nodes


def _check_sizes(config: RunConfig, batch: int, counts: Sequence[int], what: str) -> None:
    least = min(counts)
    holds = f"D-Node {counts.index(least) + 1} of {len(counts)} holds only {least} of {what}"
    if "batch_size" in config.spec.ignores:
        if least < LEAST:
            raise ValueError(
                f"{config.algorithm}: a node needs {LEAST} images, but {holds}; use fewer --d-nodes"
            )
    elif least < batch:
        fits = least * config.batch_size // batch  # standalone multiplies it by the nodes
        remedy = f"use --batch-size {fits}, or fewer --d-nodes" if fits else "use fewer --d-nodes"
        raise ValueError(f"batch_size: {batch} images per batch, but {holds}; {remedy}")


def _from_folders(config: RunConfig, gather: Gather | None, read: Folders | None) -> RunData:
    """Reads the folders of this process's D-Nodes, and gathers number and shape of the others' images."""
    root, first_d = Path(config.data).expanduser(), first_d_node(config)
    here = list(range(first_d + config.d_nodes)) if gather is None else [int(os.environ["RANK"])]
    failure: DanceError | None = None
    nodes: dict[int, ImageData] = {}
    try:
        folders = read or _read_folders(config, root, here, nodes)
    except DanceError as error:  # raised after the other nodes have been notified
        folders, failure = Folders(nodes=nodes, public=None), error
    classes: tuple[str, ...] = ()
    if config.conditional and not config.spec.private:
        folders, classes = _with_common_classes(folders, gather)
    own = {number: data for number, data in folders.nodes.items() if first_d + number - 1 in here}
    mine = torch.stack([_described(own.get(node - first_d + 1)) for node in range(first_d + config.d_nodes)])
    if failure is not None:
        mine[here, 0] = _UNREAD
    if config.spec.private:  # the number of images is private
        mine[:, 0] = torch.where(mine[:, 0] > 0, config.batch_size, mine[:, 0])
    rows = mine if gather is None else gather(mine[here[0]])
    ranges = [row[6:] for row in rows.tolist() if any(row[6:])]
    if isinstance(failure, UnclearRangeError) and ranges:
        text = "--image-range {:g} {:g}".format(*_range(ranges[0]))
        raise DanceError(f"{failure}. By the images of other nodes it is {text}") from failure
    if failure is not None:
        raise failure
    if _UNREAD in (states := rows[:, 0].tolist()):
        number = states.index(_UNREAD) - first_d + 1
        who = f"node-{number}" if number > 0 else str(root / "test")
        raise DanceError(f"partition folders: the images of {who} cannot be read; its own terminal says why")
    described = rows[first_d:].tolist()
    _check_alike(config, described)
    where = "its dataset" if folders.given else f"its folder below {root}"
    _check_sizes(config, config.batch_size, [row[0] for row in described], f"the images in {where}")
    first, real = described[0], folders.public if 0 in here else None
    shape = first[1:4]
    if real is not None and list(real.shape) != shape:
        where = "test" if folders.given else str(root / "test")
        raise DanceError(
            f"{where}: images are {shape_text(real.shape)}, of node-1 {shape_text(first[1:4])}; "
            "add --image-size and --image-channels"
        )
    parts = []
    for number, row in enumerate(described, start=1):
        if (data := own.get(number)) is not None:
            parts.append(
                NodeData(
                    images=data.images, labels=data.labels, class_names=data.class_names, source=data.source
                )
            )
        else:
            labels = torch.empty(row[0], dtype=torch.int64, device="meta") if row[4] > 0 else None
            images = torch.empty(row[0], *shape, device="meta")
            parts.append(NodeData(images=images, labels=labels, class_names=classes))
    lines = _lines(config.data if 0 in here else None, described, own, real)
    return RunData(parts=parts, real=real, num_classes=first[4], lines=lines, folders=folders)


def _with_common_classes(folders: Folders, gather: Gather | None) -> tuple[Folders, tuple[str, ...]]:
    """Numbers the classes of given datasets alike, though a node may lack some; returns their names too."""
    labelled = {
        number: data for number, data in folders.nodes.items() if folders.given and data.labels is not None
    }
    own = {"classes": [names_of_classes(data) for data in labelled.values()]}
    lists = {
        (*each,) for node in (gather and gather_settings(own, gather)) or [own] for each in node["classes"]
    }
    if not lists:
        return folders, ()
    classes = (
        next(iter(lists))
        if len(lists) == 1
        else classes_of([[name for each in lists for name in each]]).names
    )
    nodes = {number: renumbered(data, classes) for number, data in labelled.items()}
    public = folders.public
    if public is not None and public.labels is not None:
        known = {*names_of_classes(public)} <= {*classes}
        unlabelled = replace(public, labels=None, test_labels=None, num_classes=0, class_names=())
        public = renumbered(public, classes) if known else unlabelled
    return replace(folders, nodes={**folders.nodes, **nodes}, public=public), classes


def _read_folders(
    config: RunConfig, root: Path, here: Container[int], nodes: dict[int, ImageData]
) -> Folders:
    """Reads the folders of this process's nodes, also into `nodes`, which keeps them after an error."""
    unclear: DanceError | None = None
    for number in range(1, config.d_nodes + 1):
        if first_d_node(config) + number - 1 in here:
            folder = node_folder(root, number, alone=_alone_on_machine(config))
            try:
                nodes[number] = as_declared(config, load_path(folder, fit_of(config)))
            except UnclearRangeError as error:  # the range of the others' images is the remedy
                unclear = unclear or error
    if unclear is not None:
        raise unclear
    # Public images for evaluation at the G-Node; without them nothing is measured.
    public = test_folder(root) if 0 in here and root.is_dir() else None
    real = None if public is None else as_declared(config, load_path(public, fit_of(config)))
    return Folders(nodes=nodes, public=real)


def _check_alike(config: RunConfig, described: Sequence[Sequence[int]]) -> None:
    """Raises DanceError that names the first node whose images differ in shape, classes or range."""
    first = described[0]
    ranges: dict[tuple[int, ...], int] = {}
    for number, row in enumerate(described, start=1):
        if row[1:4] != first[1:4]:
            size = size_to_try((*row[2:4], *first[2:4]))
            remedies = [f"--image-size {size}"] if row[2:4] != first[2:4] else []
            remedies += ["--image-channels 3"] if row[1] != first[1] else []
            raise DanceError(
                f"partition folders: images of node-{number} are {shape_text(row[1:4])}, of node-1 "
                f"{shape_text(first[1:4])}; add {' '.join(remedies)}, the same at every node"
            )
        if config.conditional and row[4:6] != first[4:6]:
            raise DanceError(
                f"partition folders: the classes (sub-folders) of node-{number} are not those of node-1; a "
                "conditional run needs the same names at every node, empty folders where a class is missing "
                "(a Dataset needs labels, and names its classes in the attribute `classes`)"
            )
        if any(row[6:]):  # of more than 8 bits
            ranges.setdefault(tuple(row[6:]), number)
    if len(ranges) > 1:
        one, other = ("node-{} has {:,g} and {:,g}".format(n, *_range(k)) for k, n in [*ranges.items()][:2])
        raise DanceError(
            f"partition folders: for black and white {one}, {other}, as their images' values tell; save them "
            "alike, or add --image-range LOW HIGH, the same at every node"
        )


def _lines(
    name: str | None, described: Sequence[Sequence[int]], own: Mapping[int, ImageData], real: ImageData | None
) -> tuple[str, ...]:
    """Returns a line about all images, if `name` is given, and one for each of `own` with skipped files."""
    besides = {number: left_out_text(data.left_out) for number, data in own.items()}
    lines = [f"node-{number}: {text.removeprefix('; ')}" for number, text in besides.items() if text]
    if name is None:
        return tuple(lines)
    counts = [f"node-{number} {row[0]:,}" for number, row in enumerate(described[:_NAMED], start=1)]
    if len(described) > _NAMED:
        counts.append(f"{len(described) - _NAMED} more")
    total = counted(sum(row[0] for row in described), "image")
    compared = "" if real is None else f"; compared with {in_a_line(real)}"
    text = f"{total}, {shape_text(described[0][1:4])} ({', '.join(counts)}){compared}"
    return (f"{visible(name)}: {text}", *lines)


def _pooled(data: RunData) -> RunData:
    labels = [part.labels for part in data.parts if part.labels is not None]
    images = torch.cat([part.images for part in data.parts])
    whole = NodeData(images=images, labels=torch.cat(labels) if len(labels) == len(data.parts) else None)
    return replace(data, parts=[whole])


def _described(data: ImageData | None) -> Tensor:
    """Returns a folder's number of images, channels, height, width, classes and a hash of their names.

    The last two are the values of black and white in images of more than 8 bits, as the bits of floats.
    """
    if data is None:
        return torch.zeros(8, dtype=torch.int64)
    names = "\0".join(data.class_names).encode(errors="surrogateescape")
    digest = int.from_bytes(hashlib.sha256(names).digest()[:7], "little")
    span = struct.unpack("<2q", struct.pack("<2d", *(data.value_range or (0.0, 0.0))))
    return torch.tensor([len(data.images), *data.shape, data.num_classes, digest, *span])


def _range(span: Sequence[int]) -> tuple[float, ...]:
    return struct.unpack("<2d", struct.pack("<2q", *span))


def _alone_on_machine(config: RunConfig) -> bool:
    """Returns whether this process is the only D-Node that torchrun started on its machine."""
    if not under_torchrun() or config.simulate:
        return config.d_nodes == 1
    first = int(os.environ["RANK"]) - int(os.environ.get("LOCAL_RANK", "0"))
    end = first + int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    return end - max(first, first_d_node(config)) == 1


def is_private(config: RunConfig) -> bool:
    """Returns whether a run protects its images; on a public dataset it only simulates that."""
    return config.spec.private and (config.data not in names() or config.partition == FOLDERS)


def is_one_node(config: RunConfig) -> bool:
    """Returns whether all images stay at one node: under any split, one more image would move others."""
    return is_private(config) and config.partition != FOLDERS


def declared_range(config: RunConfig) -> tuple[float, float] | None:
    """Returns `ImageData.value_range` of a private run, which must not reveal the images' bit depth."""
    low, high = config.image_range or BYTES
    return None if (low, high) == BYTES else (float(low), float(high))


def as_declared(config: RunConfig, data: ImageData) -> ImageData:
    """Returns private images with the config's value range and, if it has a number of them, its classes.

    Raises DanceError if the range was inferred from the images.
    """
    if not is_private(config):
        return data
    if data.value_range not in (None, tuple(config.image_range or ())):
        raise DanceError(
            f"{visible(data.name)}: the values of black and white follow from the images, and would reveal "
            "something of them; name them, for example --image-range 0 4095"
        )
    classes = data.class_names or tuple(map(str, range(data.num_classes)))
    data = replace(data, value_range=declared_range(config), class_names=classes)
    wanted = tuple(map(str, range(config.num_classes)))
    if not classes or len(classes) == len(wanted) or not {*classes} <= {*wanted}:
        return data
    numbers = torch.tensor([*map(int, classes)])
    labels, test_labels = (None if y is None else numbers[y] for y in (data.labels, data.test_labels))
    return replace(data, labels=labels, test_labels=test_labels, num_classes=len(wanted), class_names=wanted)
