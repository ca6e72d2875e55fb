"""Private generators as files: a node fits and writes one alone, and the hub merges several."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import dance
from dance.base.write_text import visible
from dance.data import ImageData, load
from dance.data.images import shape_text
from dance.errors import DanceError
from dance.gan.algorithms.moments import account
from dance.gan.algorithms.moments.budget import LEAST_EPSILON
from dance.gan.algorithms.moments.fit import root
from dance.gan.algorithms.moments.generator import Fitted, PrivateGenerator
from dance.gan.algorithms.moments.hub import Hub
from dance.gan.algorithms.moments.node import Node
from dance.gan.algorithms.moments.noise import Draw, from_system
from dance.gan.algorithms.moments.stages import MOST_FREQUENCIES, MOST_PARTS, PrivacyParams
from dance.gan.algorithms.moments.sums import dct_basis
from dance.gan.algorithms.moments.terms import MOST_DELTA, params_of, settled, unprotected
from dance.gan.by_hand.container import File, writable, write
from dance.gan.by_hand.terms import LARGEST_SIDE, check_name, described, name_of, shape_of
from dance.gan.config import RunConfig
from dance.gan.config.validation import validate
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.network import FP16, NONE, content
from dance.gan.nodes.node_data import FOLDERS, NodeData, as_declared, check_labels, fit_of
from dance.gan.output.pictures import columns_for
from dance.gan.output.progress import say
from dance.gan.output.trained import RELATIVE

KIND = "private"
_MOST_CLASSES = 10_000


@plain_torch()
def private(data: str | Path | ImageData, name: str, out: str | Path, config: RunConfig) -> Path:
    """Writes a differentially private generator of a node's images, and records it in their ledger.

    Args:
        data: Labelled images: a path, the name of a dataset, or loaded ones.
        name: The name of the node.
        out: The file to write.
        config: `epsilon`, `delta`, `num_classes`, and how images are converted (`image_size` and the like).

    Returns:
        The path of the file.

    Raises:
        ValueError: The name or a setting is invalid.
        DanceError: The images are unsuitable, their limit would be exceeded, or `out` cannot be written.
            Budget is spent only if the error is that no class has enough images.

    Example::

        private("photos", "clinic-a", "clinic-a.private", RunConfig(epsilon=5))
    """
    check_name(name)
    config = settled(replace(config, algorithm="moments", partition=FOLDERS, d_nodes=1))
    validate(config, world_size=False)
    out = writable(out)
    images = data if isinstance(data, ImageData) else load(data, fit_of(config))
    check_labels(images)
    images = as_declared(config, images)
    if images.labels is None:
        raise DanceError(f"{visible(images.name)} has no labels; put each class into a folder of its own")
    if config.num_classes not in (0, images.num_classes):
        raise ValueError(f"--num-classes: the labels are not among 0 to {config.num_classes - 1}; drop it")
    if images.num_classes > _MOST_CLASSES or max(images.shape) > LARGEST_SIDE:
        raise DanceError(
            f"{visible(images.name)} has {images.num_classes:,} classes of {shape_text(images.shape)}; "
            f"at most {_MOST_CLASSES:,} and {LARGEST_SIDE} pixels a side fit: merge some, or add --image-size"
        )
    terms = params_of(replace(config, num_classes=images.num_classes), images.shape)
    say(unprotected(images.shape, images.num_classes))
    account.spend([images.source], terms)
    fitted, counts = alone(NodeData(images=images.images, labels=images.labels), terms, seed=0)
    held = counts.nonzero().flatten()
    about = {
        "name": name,
        **described(images, config),
        "classes": list(images.class_names),
        "held": held.tolist(),
        "parts": fitted.centres.shape[1],
        "directions": fitted.centres.shape[2],
        "epsilon": config.epsilon,
        "delta": config.delta,
        RELATIVE: True,
    }
    values = [each[held] for each in (fitted.shares / fitted.shares.sum(1, keepdim=True), *fitted[1:3])]
    packets = [dance.encode(counts[held].float(), NONE)]
    rest = (*values, fitted.directions, fitted.rests[held])
    packets += [dance.encode(value.float().contiguous(), FP16) for value in rest]
    write(out, KIND, about, packets)
    return out


def drawn(file: File) -> tuple[list[str], Tensor, Sequence[str]]:
    """Returns the description of a private generator, samples that cycle its classes, and their names."""
    name, shape, classes = name_of(file, file.about.get("name")), shape_of(file), _classes(file)
    fitted, counts = _fitted(file, shape, len(classes))
    held = (counts > 0).nonzero().flatten()
    if not len(held):
        raise file.wrong("it counts no images")
    by_class = (fitted.shares, fitted.centres, fitted.factors, fitted.rests)
    shares, centres, factors, rests = (each[held] for each in by_class)
    own = Fitted(shares=shares, centres=centres, factors=factors, directions=fitted.directions, rests=rests)
    config = replace(_config(file), d_nodes=1, num_classes=len(held))
    names = [classes[number] for number in held.tolist()]
    lines = [
        f"private generator of {name}: {shape_text(shape)}",
        f"  classes   {visible(', '.join(names))}",
        f"  privacy   epsilon {config.epsilon:g}, delta {config.delta:g} for each image",
    ]
    generator = PrivateGenerator(config, shape, joined([own], [counts[held]], shape))
    return lines, generator.sample(8 * columns_for(len(names))), names


def _config(*files: File) -> RunConfig:
    """Returns the config of a run with the weakest guarantee of the files: nodes hold different images."""
    epsilon = max(file.value("epsilon", float, LEAST_EPSILON, 1e300) for file in files)
    delta = max(file.value("delta", float, 0, MOST_DELTA) for file in files)
    return settled(
        RunConfig(epsilon=epsilon, delta=delta, partition=FOLDERS, d_nodes=len(files), simulate=True)
    )


def merged(files: Sequence[File]) -> tuple[PrivateGenerator, tuple[str, ...]]:
    """Returns the merged generator of files of one shape, and the names of its classes."""
    shape, classes = shape_of(files[0]), _classes(files[0])
    for file in files:
        if _classes(file) != classes:
            raise DanceError(
                f"{visible(file.path)} has other classes than {visible(files[0].path)}; leave one out, or "
                "make it again with folders of the same names, empty ones where a class is missing"
            )
    found, counts = zip(*(_fitted(file, shape, len(classes)) for file in files), strict=True)
    for name, count in zip(classes, torch.stack(counts).sum(0), strict=True):
        if count <= 0:
            raise DanceError(
                f"no node has enough images of class {visible(name)}; add the file of one that has"
            )
    config = replace(_config(*files), num_classes=len(classes))
    return PrivateGenerator(config, shape, joined(found, counts, shape)), classes


def _classes(file: File) -> tuple[str, ...]:
    found: list[Any] = file.value("classes", list)
    if not 1 <= len(found) <= _MOST_CLASSES or not all(isinstance(name, str) for name in found):
        raise file.wrong("its classes are not a list of names")
    return tuple(found)


def _fitted(file: File, shape: tuple[int, int, int], classes: int) -> tuple[Fitted, Tensor]:
    """Returns a node's generator, and its noisy number of images of each class."""
    held = file.value("held", list)
    numbers = all(type(number) is int and 0 <= number < classes for number in held)
    if not held or not numbers or len(set(held)) != len(held):
        raise file.wrong(f"it holds classes {held!r}")
    numel = shape[0] * shape[1] * shape[2]
    parts = file.value("parts", int, 1, MOST_PARTS)
    size = file.value("directions", int, 1, min(numel, MOST_FREQUENCIES))
    counts = torch.zeros(classes, dtype=torch.float64)
    counts[held] = content(file.packet(0, NONE, (len(held),))).double().clamp(min=0)
    shapes = {
        "shares": (classes, parts),
        "centres": (classes, parts, size),
        "factors": (classes, parts, size, size),
        "directions": (numel, size),
        "rests": (classes, numel),
    }
    tensors = {}
    for place, (name, full) in enumerate(shapes.items(), start=1):
        if name == "directions":
            tensors[name] = content(file.packet(place, FP16, full)).double()
            continue
        # A class that the node lacks is never sampled from it; any positive shares will do.
        tensors[name] = torch.full(full, 1.0 if name == "shares" else 0.0, dtype=torch.float64)
        tensors[name][held] = content(file.packet(place, FP16, (len(held), *full[1:]))).double()
    return Fitted(**tensors), counts


def alone(
    data: NodeData, params: PrivacyParams, seed: int, draw: Draw = from_system
) -> tuple[Fitted, Tensor]:
    """Returns a node's own generator, and its noisy number of images of each class: 0 of those it lacks.

    The node is its own hub, which receives its noisy sums alone. Both results are (epsilon, delta)-private.
    """
    node, hub = Node(data, params, draw), Hub(params, None, seed)
    while True:
        hub.hear([node.next_sum()])
        if hub.fitted is not None:
            return hub.fitted, hub.counts
        node.hear(hub.answer())


def joined(nodes: Sequence[Fitted], counts: Sequence[Tensor], image_shape: tuple[int, ...]) -> Fitted:
    """Returns a generator with the mixture components of all nodes, in their joint principal directions.

    counts: each node's numbers of images by class, (c,), which weight its components.
    """
    size = max(node.centres.shape[2] for node in nodes)
    basis = dct_basis(image_shape, nodes[0].directions.shape[0])
    shares, means, factors = [], [], []
    for node, count in zip(nodes, counts, strict=True):
        turn = basis.T @ node.directions.double()  # from the node's directions to DCT coefficients
        shares.append(node.shares / node.shares.sum(1, keepdim=True) * count.unsqueeze(1))
        means.append(node.centres.double() @ turn.T + (node.rests.double() @ basis).unsqueeze(1))
        factors.append(turn @ node.factors.double())
    share, mean = torch.cat(shares, 1).double(), torch.cat(means, 1)
    weight = share / share.sum()
    away = mean - (mean * weight.unsqueeze(2)).sum((0, 1))
    spread = torch.einsum("ck,cki,ckj->ij", weight, away, away)
    parts = [node.centres.shape[1] for node in nodes]
    for own, factor in zip(torch.split(weight, parts, 1), factors, strict=True):
        spread += torch.einsum("ck,ckin,ckjn->ij", own, factor, factor)
    directions = torch.linalg.eigh(spread)[1][:, -size:]
    turned = [directions.T @ factor for factor in factors]
    class_mean = (mean * share.unsqueeze(2)).sum(1) / share.sum(1).clamp(min=1e-9).view(-1, 1)
    rests = class_mean - class_mean @ directions @ directions.T
    covariances = torch.cat([factor @ factor.mT for factor in turned], 1)
    return Fitted(
        shares=share,
        centres=mean @ directions,
        factors=torch.stack([torch.stack([root(each) for each in own]) for own in covariances]),
        directions=basis @ directions,
        rests=rests @ basis.T,
    )
