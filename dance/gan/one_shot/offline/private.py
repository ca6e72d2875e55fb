"""Differentially private generators as files: a node fits and writes one alone, and the hub merges several.

A generator consists of a `Fitted` mixture of Gaussians, with k components (parts) for each of c classes. They
live in the span of d `directions` (numel, d). A component has a weight in `shares` (c, k), a mean in
`centres` (c, k, d) and a root of its covariance in `factors` (c, k, d, d). `rests` (c, numel) is the
remainder of each class mean outside the span. An image is directions @ (centre + factor @ noise) + rest.

A file has six packets: the noisy numbers of images, shares, centres, factors, directions and rests. They have
rows only for the classes that the node has, whose indices are in the field "held".
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor

import dance
from dance.base.records import Count
from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.data.common.images import format_shape
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import FOLDERS, NodeData, RunData, hide_private_metadata
from dance.gan.builtin.models.normals import Fitted
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.migration import RELATIVE
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.builtin.stopping import Stop
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.container import File, write
from dance.gan.one_shot.messages import FP16, NONE
from dance.gan.one_shot.offline.fields import (
    MAX_IMAGE_SIDE,
    NodeFields,
    begin_file,
    describe_images,
    load_images,
)
from dance.gan.one_shot.private.budget import LEAST_EPSILON
from dance.gan.one_shot.private.fit import covariance_root
from dance.gan.one_shot.private.method import Moments
from dance.gan.one_shot.private.stages import MOST_FREQUENCIES, MOST_PARTS
from dance.gan.one_shot.private.sums import dct_basis
from dance.gan.one_shot.private.terms import MOST_DELTA, apply_implied_settings, describe_unprotected

KIND = "private"
_MAX_CLASSES = 10_000
_COUNTS, _SHARES, _CENTRES, _FACTORS, _DIRECTIONS, _RESTS = range(6)  # the indices of the packets


@dataclass(frozen=True, kw_only=True)
class _Fields(NodeFields):
    classes: Annotated[tuple[str, ...], Meta(min_length=1, max_length=_MAX_CLASSES)]
    held: Annotated[list[Count], Meta(min_length=1)]
    parts: Annotated[int, Meta(ge=1, le=MOST_PARTS)]
    directions: Annotated[int, Meta(ge=1, le=MOST_FREQUENCIES)]
    epsilon: Annotated[float, Meta(ge=LEAST_EPSILON, le=1e300)]
    delta: Annotated[float, Meta(ge=0, le=MOST_DELTA)]

    def __post_init__(self) -> None:
        super().__post_init__()
        if max(self.held) >= len(self.classes) or len(set(self.held)) < len(self.held):
            raise ValueError(f"it holds classes {self.held}")
        if self.directions > math.prod(self.shape):
            raise ValueError(f"directions is {self.directions}")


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
    config = apply_implied_settings(replace(config, algorithm="moments", partition=FOLDERS, d_nodes=1))
    out = begin_file(name, out, config)
    images = _load_labelled_images(data, config)
    say(describe_unprotected(images.shape, images.num_classes))
    mixture, counts = _fit_alone(replace(config, num_classes=images.num_classes), images)

    class_indices = counts.nonzero().flatten()
    _, num_parts, num_directions = mixture.centres.shape
    metadata = {
        "name": name,
        **describe_images(images, config),
        "classes": list(images.class_names),
        "held": class_indices.tolist(),
        "parts": num_parts,
        "directions": num_directions,
        "epsilon": config.epsilon,
        "delta": config.delta,
        RELATIVE: True,  # Files without this mark are sampled as earlier versions did.
    }
    mixture = mixture._replace(shares=mixture.shares / mixture.shares.sum(1, keepdim=True))
    mixture = _select_classes(mixture, class_indices)
    tensors = (mixture.shares, mixture.centres, mixture.factors, mixture.directions, mixture.rests)
    packets = [dance.encode(counts[class_indices].float(), NONE)]
    packets += [dance.encode(tensor.float().contiguous(), FP16) for tensor in tensors]
    write(out, KIND, metadata, packets)
    return out


def _load_labelled_images(data: str | Path | ImageData, config: RunConfig) -> ImageData:
    """Loads the images, and checks before any budget is spent that a file can hold their generator."""
    images = hide_private_metadata(config, load_images(data, config))
    if config.num_classes not in (0, images.num_classes):
        raise ValueError(f"--num-classes: the labels are not among 0 to {config.num_classes - 1}; drop it")
    if images.num_classes > _MAX_CLASSES or max(images.shape) > MAX_IMAGE_SIDE:
        raise DanceError(
            f"{escape_invisible(images.name)} has {images.num_classes:,} classes of "
            f"{format_shape(images.shape)}; at most {_MAX_CLASSES:,} and {MAX_IMAGE_SIDE} pixels per side "
            f"fit: merge some, or add --image-size"
        )
    return images


def _fit_alone(config: RunConfig, images: ImageData) -> tuple[Fitted, Tensor]:
    """Returns a node's own mixture, and its noisy number of images per class, which is 0 if it lacks one.

    This is a private run of one node, whose hub receives only noisy sums. So both results are private.
    """
    part = NodeData(images=images.images, labels=images.labels, source=images.source)
    data = RunData(parts=[part], real=None, num_classes=config.num_classes)
    with Stop() as stop:
        session = Session(config=config, data=data, run_id="", stop=stop, usage=Usage())
        moments = Moments(session, is_offline=True)
        moments.run()
    assert moments.hub.fitted is not None
    return moments.hub.fitted, moments.hub.counts


def _select_classes(mixture: Fitted, class_indices: Tensor) -> Fitted:
    return Fitted(
        shares=mixture.shares[class_indices],
        centres=mixture.centres[class_indices],
        factors=mixture.factors[class_indices],
        directions=mixture.directions,
        rests=mixture.rests[class_indices],
    )


def merge_private(
    files: Sequence[File], *, needs_all_classes: bool = True
) -> tuple[FinishedGenerator, tuple[str, ...]]:
    """Returns the merged generator of files of one shape, and the names of the classes that any node has.

    Its settings have the weakest guarantee of the files, since nodes hold different images.
    """
    all_fields = [file.parse(_Fields) for file in files]
    shape = all_fields[0].shape
    classes = all_fields[0].classes
    for file, fields in zip(files, all_fields, strict=True):
        if fields.classes != classes:
            raise DanceError(
                f"{escape_invisible(file.path)} has other classes than {escape_invisible(files[0].path)}; "
                f"leave one out, or make it again with folders of the same names, empty ones where a class "
                f"is missing"
            )
    mixtures, counts_by_node = zip(*map(_read_mixture, files), strict=True)
    counts = torch.stack(counts_by_node)
    is_held = counts.sum(0) > 0
    if not (is_held.all() if needs_all_classes else is_held.any()):
        name = escape_invisible(classes[is_held.tolist().index(False)])
        raise DanceError(f"no node has enough images of class {name}; add the file of one that has")
    classes = tuple(compress(classes, is_held))
    merged = _merge_mixtures(
        [_select_classes(each, is_held) for each in mixtures], list(counts[:, is_held]), shape
    )
    config = RunConfig(partition=FOLDERS, d_nodes=len(files), simulate=True, num_classes=len(classes))
    epsilon = max(fields.epsilon for fields in all_fields)
    delta = max(fields.delta for fields in all_fields)
    config = apply_implied_settings(replace(config, epsilon=epsilon, delta=delta))
    return FinishedGenerator(config, shape, merged._asdict()), classes


def _read_mixture(file: File) -> tuple[Fitted, Tensor]:
    """Returns a node's mixture and its noisy number of images per class, with rows for all classes."""
    fields = file.parse(_Fields)
    class_indices = fields.held
    num_classes = len(fields.classes)
    numel = math.prod(fields.shape)

    def read_class_rows(packet_index: int, row_shape: Sequence[int], fill_value: float = 0.0) -> Tensor:
        """Decodes a packet into the rows of the node's classes, and fills the other rows."""
        rows = torch.full((num_classes, *row_shape), fill_value, dtype=torch.float64)
        rows[class_indices] = file.read_tensor(packet_index, FP16, (len(class_indices), *row_shape)).double()
        return rows

    counts = torch.zeros(num_classes, dtype=torch.float64)
    counts[class_indices] = file.read_tensor(_COUNTS, NONE, (len(class_indices),)).double().clamp(min=0)
    mixture = Fitted(
        # A class that the node lacks is never sampled from it; any positive shares will do.
        shares=read_class_rows(_SHARES, (fields.parts,), fill_value=1.0),
        centres=read_class_rows(_CENTRES, (fields.parts, fields.directions)),
        factors=read_class_rows(_FACTORS, (fields.parts, fields.directions, fields.directions)),
        directions=file.read_tensor(_DIRECTIONS, FP16, (numel, fields.directions)).double(),
        rests=read_class_rows(_RESTS, (numel,)),
    )
    return mixture, counts


def _merge_mixtures(
    mixtures: Sequence[Fitted], counts_by_node: Sequence[Tensor], image_shape: tuple[int, ...]
) -> Fitted:
    """Returns a mixture with the components of all nodes, in their joint principal directions.

    A node's numbers of images per class, (c,), weight its components.
    """
    # Each node has its own directions, so first express all components in the common basis of the DCT.
    numel = mixtures[0].directions.shape[0]
    basis = dct_basis(image_shape, numel)
    shares_by_node = []
    means_by_node = []
    factors_by_node = []
    for mixture, counts in zip(mixtures, counts_by_node, strict=True):
        to_dct = basis.T @ mixture.directions.double()
        dct_rests = mixture.rests.double() @ basis
        shares_by_node.append(mixture.shares / mixture.shares.sum(1, keepdim=True) * counts.unsqueeze(1))
        means_by_node.append(mixture.centres.double() @ to_dct.T + dct_rests.unsqueeze(1))
        factors_by_node.append(to_dct @ mixture.factors.double())
    shares = torch.cat(shares_by_node, 1).double()
    means = torch.cat(means_by_node, 1)

    num_directions = max(mixture.centres.shape[2] for mixture in mixtures)
    _, eigenvectors = torch.linalg.eigh(_compute_total_covariance(shares, means, factors_by_node))
    directions = eigenvectors[:, -num_directions:]  # The largest eigenvalues come last.
    class_means = (means * shares.unsqueeze(2)).sum(1) / shares.sum(1).clamp(min=1e-9).view(-1, 1)
    rests = class_means - class_means @ directions @ directions.T
    return Fitted(
        shares=shares,
        centres=means @ directions,
        factors=_project_factors(factors_by_node, directions),
        directions=basis @ directions,
        rests=rests @ basis.T,
    )


def _compute_total_covariance(shares: Tensor, means: Tensor, factors_by_node: Sequence[Tensor]) -> Tensor:
    """Returns the covariance of a whole mixture: that between its components plus that within them."""
    weights = shares / shares.sum()
    deviations = means - (means * weights.unsqueeze(2)).sum((0, 1))
    covariance = torch.einsum("ck,cki,ckj->ij", weights, deviations, deviations)
    parts_per_node = [factors.shape[1] for factors in factors_by_node]
    for node_weights, factors in zip(torch.split(weights, parts_per_node, 1), factors_by_node, strict=True):
        covariance += torch.einsum("ck,ckin,ckjn->ij", node_weights, factors, factors)
    return covariance


def _project_factors(factors_by_node: Sequence[Tensor], directions: Tensor) -> Tensor:
    """Projects the covariances of all components onto `directions`, and returns their roots (c, k, d, d)."""
    projections = [directions.T @ factors for factors in factors_by_node]
    covariances = torch.cat([projection @ projection.mT for projection in projections], 1)
    roots_by_class = []
    for class_covariances in covariances:
        roots = [covariance_root(covariance) for covariance in class_covariances]
        roots_by_class.append(torch.stack(roots))
    return torch.stack(roots_by_class)
