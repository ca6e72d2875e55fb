"""`show` describes a file in words and as a picture, so that a site can inspect what it sends."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from dance.base.files import write_atomic
from dance.base.write_text import escape_invisible
from dance.data.common.images import format_count, format_shape
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import flatten_settings
from dance.gan.builtin.models.weights import FITS, unflatten_fits
from dance.gan.common.pictures import column_names, columns_for, samples_png
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import TrainedGenerator
from dance.gan.one_shot.container import File, prepare_output, read
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.experts.summary import (
    MIN_CLUSTER_SIZE,
    Summary,
    get_codec,
    read_summary,
    read_weights,
    thumbnail_shape,
)
from dance.gan.one_shot.offline.fields import ExpertFields, NodeFields, SummaryFields
from dance.gan.one_shot.offline.gaussians import merge_gaussians
from dance.gan.one_shot.offline.node_plan import CENTRES_CODEC, NodePlan, read_plan
from dance.gan.one_shot.offline.private import merge_private

_NUM_NETWORK_SAMPLES = 64
_SAMPLES_PER_COLUMN = 8


class _Description(NamedTuple):
    """The lines to print and the images to draw. If there are `column_classes`, the images cycle them."""

    lines: list[str]
    images: Tensor | None
    column_classes: Sequence[str] = ()


@plain_torch()
def show(path: str | Path, picture: str | Path | None = None) -> str:
    """Describes a file and draws its content: a summary's means, a plan's clusters, a generator's samples.

    Args:
        path: A file of any kind.
        picture: The PNG to write; None: the file's name with .png added.

    Returns:
        The description, in several lines.

    Raises:
        DanceError: The file is damaged, or the picture cannot be written.

    Example::

        print(show("clinic-a.summary"))
    """
    file = read(path)
    picture = prepare_output(picture or f"{path}.png")
    lines, images, column_classes = _DESCRIBERS[file.kind](file)
    if file.kind in ("summary", "plan", "generator") and (classes := file.parse(ExpertFields).classes):
        lines.append(f"  classes   {escape_invisible(', '.join(classes))}")
    lines.append(f"  size      {len(file.raw):,} bytes")
    if images is not None:
        columns = columns_for(len(column_classes)) if column_classes else None
        write_atomic(picture, samples_png(images, columns, column_names(column_classes)))
        lines.append(f"  picture   {escape_invisible(picture)}")
    return "\n".join(lines)


def _describe_private(file: File) -> _Description:
    """Gives the classes and the privacy guarantee, and draws samples."""
    fields = file.parse(NodeFields)
    generator, classes = merge_private([file], needs_all_classes=False)
    lines = [
        f"private generator of {fields.name}: {format_shape(fields.shape)}",
        f"  classes   {escape_invisible(', '.join(classes))}",
        f"  privacy   epsilon {generator.config.epsilon:g}, delta {generator.config.delta:g} for each image",
    ]
    images = generator.sample(_SAMPLES_PER_COLUMN * columns_for(len(classes)))
    return _Description(lines, images, classes)


def _describe_gaussians(file: File) -> _Description:
    """Gives the number and the sizes of the clusters, and draws samples."""
    generator, classes = merge_gaussians([file])
    (fit,) = unflatten_fits(FITS, generator.tensors).values()
    counts, _ = fit["clusters"].T
    images = generator.sample(_SAMPLES_PER_COLUMN * columns_for(len(classes)))
    lines = [
        f"Gaussians of {file.parse(NodeFields).name}: {format_shape(generator.shape)}",
        f"  clusters  {len(counts)}, of {counts.min():,.0f} to {counts.max():,.0f} images each",
    ]
    return _Description(lines, images, classes)


def _describe_summary(file: File) -> _Description:
    """Gives the sizes of the clusters that have images, and draws their centres."""
    fields = file.parse(SummaryFields)
    centres, counts = Summary.decode(read_summary(file, fields.shape, CENTRES_CODEC))
    lines = [
        f"summary of {fields.name}: {format_count(fields.images, 'image')}, {format_shape(fields.shape)}"
    ]
    has_images = counts > 0
    if not has_images.any():
        lines.append(f"  clusters  none, as it has fewer than {MIN_CLUSTER_SIZE} images")
        return _Description(lines, None)
    count_list = ", ".join(f"{count:,.0f}" for count in counts[has_images].tolist())
    lines.append(f"  clusters  {int(has_images.sum())}, with these numbers of images: {count_list}")
    return _Description(lines, centres[has_images].view(-1, *thumbnail_shape(fields.shape)))


def _describe_plan(file: File) -> _Description:
    """Gives the weights of the clusters that the node will learn, largest first, and draws their centres."""
    plan = read_plan(file)
    lines = _format_plan(file.kind, plan)
    centres, counts = Summary.decode(read_summary(file, plan.shape, CENTRES_CODEC))
    weights = read_weights(file)
    is_sampled = (counts > 0) & (weights > 0)
    if not is_sampled.any():
        lines.append("  learns    all its images as they are")
        return _Description(lines, None)
    order = weights.argsort(descending=True, stable=True)
    order = order[is_sampled[order]]
    weight_list = ", ".join(f"{weight:.2g}" for weight in weights[order].tolist())
    num_clusters = int((counts > 0).sum())
    lines.append(
        f"  learns    {len(order)} of {num_clusters} clusters, sampled with these weights: {weight_list}"
    )
    return _Description(lines, centres[order].view(-1, *thumbnail_shape(plan.shape)))


def _describe_generator(file: File) -> _Description:
    """Rebuilds the node's network, and draws samples of the classes that the node has."""
    plan = read_plan(file)
    hub = Hub(plan.config, plan.shape)
    hub.receive({plan.number: file})
    generator = TrainedGenerator(hub.generator.module(), plan.shape, class_names=plan.classes)
    images = generator.sample(_NUM_NETWORK_SAMPLES)
    lines = _format_plan(file.kind, plan)
    lines.append(f"  weights   {len(hub.initial_theta):,} in {get_codec(plan.config, 'model')}")
    return _Description(lines, images)


def _format_plan(kind: str, plan: NodePlan) -> list[str]:
    """Returns the first lines about a plan file or a generator file."""
    return [
        f"{kind} of {escape_invisible(plan.name)}, node {plan.number} of {len(plan.names)}",
        f"  nodes     {escape_invisible(', '.join(plan.names))}",
        f"  images    {format_shape(plan.shape)}; it represents {plan.share:.1%} of all",
        f"  settings  {_format_settings(plan)}",
    ]


def _format_settings(plan: NodePlan) -> str:
    """Lists the settings that differ from the defaults, and always rounds and seed."""
    defaults = flatten_settings(RunConfig().to_json())
    phrases = []
    for name, value in flatten_settings(plan.settings).items():
        if name in ("rounds", "seed") or value != defaults.get(name):
            phrases.append(f"{name} {value}")
    return escape_invisible(", ".join(phrases))


_DESCRIBERS = {
    "private": _describe_private,
    "gaussians": _describe_gaussians,
    "summary": _describe_summary,
    "plan": _describe_plan,
    "generator": _describe_generator,
}
