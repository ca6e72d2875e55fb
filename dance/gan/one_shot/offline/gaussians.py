"""Gaussians as files: a node fits and writes them without a plan, and the hub merges several.

A node divides its images into clusters, and fits a low-rank Gaussian to each. The result is a dict of tensors
with one row per cluster. The tensor "clusters" has two columns: the number of images, which is 0 in an unused
row, and the label. The file has a packet for each tensor, in the codec that `CODECS` gives.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor

from dance.base.records import PositiveInt
from dance.base.threads import use_torch_threads
from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import get_class_names
from dance.data.common.label_text import adopt_spellings
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES, Layout
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.process import say
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.container import File, write
from dance.gan.one_shot.gaussians import RANK, fit_node, merge, read_fit
from dance.gan.one_shot.messages import encode_fit
from dance.gan.one_shot.offline.fields import (
    NodeFields,
    begin_file,
    check_labelled_alike,
    describe_images,
    list_nonempty_classes,
    load_unprotected_images,
)

KIND = "gaussians"

_LABEL_COLUMN = 1


@dataclass(frozen=True)
class _Fields:
    classes: list[str]
    clusters: PositiveInt
    rank: Annotated[int, Meta(ge=1, le=RANK)]


@plain_torch()
def gaussians(
    data: str | Path | ImageData, name: str, out: str | Path, config: RunConfig | None = None
) -> Path:
    """Writes a mixture of low-rank Gaussians of a node's images, for `join`.

    Args:
        data: The images: a path, the name of a dataset, or loaded ones.
        name: The name of the node.
        out: The file to write.
        config: `conditional`, `mirror`, `megabytes`, `seed`, and how images are converted (`image_size`).

    Returns:
        The path of the file.

    Raises:
        ValueError: The name or a setting is invalid, or the images are too few.
        DanceError: The images cannot be read or have a privacy limit, or `out` cannot be written.

    Example::

        gaussians("photos", "clinic-a", "clinic-a.gaussians", RunConfig(conditional=True))
    """
    config = config or RunConfig()
    out = begin_file(name, out, config)
    if config.epsilon is not None:
        raise ValueError("--epsilon: Gaussians add no noise; use `dance by-hand private`")
    images = load_unprotected_images(data, name, config)
    classes = list(get_class_names(images)) if config.conditional else []
    with use_torch_threads(1):
        node_data = NodeData(images=images.images, labels=images.labels)
        fit = fit_node(replace(config, num_classes=images.num_classes), node_data, 1)
    if classes:
        fitted_classes = set(_name_clusters(fit, classes))
        small_classes = [label for label in list_nonempty_classes(images) if label not in fitted_classes]
        if small_classes:
            say(
                f"left out, with fewer than {MIN_CLUSTER_IMAGES} images: "
                f"{escape_invisible(', '.join(small_classes))}"
            )
    num_clusters, rank, _ = fit["directions"].shape
    metadata = {
        "name": name,
        **describe_images(images, config),
        "classes": classes,
        "clusters": num_clusters,
        "rank": rank,
    }
    write(out, KIND, metadata, encode_fit(fit).values())
    return out


def merge_gaussians(files: Sequence[File]) -> tuple[FinishedGenerator, tuple[str, ...]]:
    """Merges files of one image shape. Returns the generator, and the names of the classes with images."""
    shape = files[0].parse(NodeFields).shape
    check_labelled_alike(files)
    fits = []
    cluster_names_by_file = []
    listed_classes: list[str] = []
    for file in files:
        fit, file_classes = _read_fit(file, shape)
        fits.append(fit)
        file_classes = adopt_spellings(file_classes, listed_classes)
        cluster_names_by_file.append(_name_clusters(fit, file_classes))
        listed_classes.extend(file_classes)
    nonempty_classes = set(chain.from_iterable(cluster_names_by_file))
    classes = tuple(name for name in dict.fromkeys(listed_classes) if name in nonempty_classes)

    config = RunConfig(algorithm="gaussians", d_nodes=len(files), rounds=1, partition="folders")
    config = replace(config, conditional=bool(classes), num_classes=len(classes))
    for fit, cluster_names in zip(fits, cluster_names_by_file, strict=True):
        if cluster_names:  # Nodes may number their classes differently.
            fit["clusters"][:, _LABEL_COLUMN] = torch.tensor([classes.index(name) for name in cluster_names])
    return merge(config, shape, dict(enumerate(fits, start=1))), classes


def _read_fit(file: File, shape: tuple[int, int, int]) -> tuple[dict[str, Tensor], list[str]]:
    """Returns a file's fit, without unused rows, and its class names. Raises DanceError if it is invalid."""
    fields = file.parse(_Fields)
    if fields.clusters * math.prod(shape) > len(file.raw):  # A cluster's mean takes one byte per element.
        raise file.make_error(f"clusters is {fields.clusters}")
    fit = read_fit(file, Layout(shape=shape, clusters=fields.clusters, rank=fields.rank), len(fields.classes))
    counts, _ = fit["clusters"].T
    return {key: tensor[counts > 0] for key, tensor in fit.items()}, fields.classes


def _name_clusters(fit: Mapping[str, Tensor], classes: Sequence[str]) -> list[str]:
    """Returns the class name of each cluster that has images. Without classes the list is empty."""
    if not classes:
        return []
    counts, labels = fit["clusters"].T
    return [classes[int(label)] for label in labels[counts > 0]]
