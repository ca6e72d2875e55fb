"""Gaussians as files: a node fits and writes them without a plan, and the hub merges several."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch

import dance
from dance.base.threads import torch_threads
from dance.base.write_text import visible
from dance.data import ImageData
from dance.data.images import in_a_line
from dance.errors import DanceError
from dance.gan.algorithms.gaussians import RANK, Hub, fitted
from dance.gan.by_hand.container import File, writable, write
from dance.gan.by_hand.node import images_in
from dance.gan.by_hand.terms import check_name, class_names, described, held_classes, shape_of
from dance.gan.config import RunConfig
from dance.gan.config.validation import validate
from dance.gan.models.gaussians import CODECS, LEAST, Layout
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.network import content
from dance.gan.nodes.node_data import NodeData, check_labels
from dance.gan.output.progress import say

KIND = "gaussians"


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
    check_name(name)
    out, config = writable(out), config or RunConfig()
    validate(config, world_size=False)
    if config.epsilon is not None:
        raise ValueError("--epsilon: Gaussians add no noise; use `dance by-hand private`")
    images = images_in(data, config)
    say(f"{visible(name)}: {in_a_line(images)}")
    check_labels(images)
    classes = [*class_names(images)] if config.conditional else []
    with torch_threads(1):
        own = NodeData(images=images.images, labels=images.labels)
        found = fitted(replace(config, num_classes=images.num_classes), own, 1)
    counts, labels = found["clusters"].T
    sent = {classes[int(label)] for label in labels[counts > 0] if classes}
    if classes and (few := [each for each in held_classes(images) if each not in sent]):
        say(f"left out, with fewer than {LEAST} images: {visible(', '.join(few))}")
    clusters, rank, _ = found["directions"].shape
    about = {"name": name, **described(images, config), "classes": classes}
    about |= {"clusters": clusters, "rank": rank}
    write(out, KIND, about, [dance.encode(found[each], codec) for each, codec in CODECS.items()])
    return out


def merged(files: Sequence[File]) -> tuple[Hub, tuple[str, ...]]:
    """Merges files of one image shape; returns the hub and the names of the classes that have images."""
    shape, fits, named = shape_of(files[0]), [], []
    for file in files:
        most = len(file.raw) // math.prod(shape)  # a mean takes one byte per element
        layout = Layout(
            shape=shape, clusters=file.value("clusters", int, 1, most), rank=file.value("rank", int, 1, RANK)
        )
        sizes = enumerate(layout.shapes.items())
        own = {each: content(file.packet(place, CODECS[each], size)) for place, (each, size) in sizes}
        classes, (counts, labels) = file.value("classes", list), own["clusters"].T
        unknown = {*labels.tolist()} - {0, *range(len(classes))}
        if unknown or not all(isinstance(each, str) for each in classes):
            raise file.wrong("its clusters have unknown classes")
        if bool(classes) != bool(files[0].about["classes"]):
            raise DanceError(
                f"only one of {visible(files[0].path)} and {visible(file.path)} has labels; make all files "
                "with --conditional, or all without"
            )
        fits.append({each: tensor[counts > 0] for each, tensor in own.items()})
        named.append([classes[int(label)] for label in labels[counts > 0] if classes])
    held = {each for own_names in named for each in own_names}
    names = tuple(
        each for each in dict.fromkeys(c for file in files for c in file.about["classes"]) if each in held
    )
    config = RunConfig(algorithm="gaussians", d_nodes=len(files), rounds=1, partition="folders")
    hub = Hub(replace(config, conditional=bool(names), num_classes=len(names)), shape)
    for node, (own, own_names) in enumerate(zip(fits, named, strict=True), start=1):
        if own_names:  # nodes may number their classes differently
            own["clusters"][:, 1] = torch.tensor([*map(names.index, own_names)])
        hub.fits[node] = own
    hub.check()
    return hub, names
