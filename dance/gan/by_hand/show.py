"""`show`: a file in words and as a picture, so that a site can inspect what it sends."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

from dance.base.files import write_atomic
from dance.base.write_text import visible
from dance.data.images import counted, shape_text
from dance.gan.algorithms.experts.summary import LEAST, thumbnail_shape
from dance.gan.by_hand.container import File, read, writable
from dance.gan.by_hand.gaussians import merged
from dance.gan.by_hand.node import summary_in, weights_in
from dance.gan.by_hand.private import drawn
from dance.gan.by_hand.terms import NodePlan, classes_in, name_of, plan_in, shape_of, sketches_in
from dance.gan.config import RunConfig
from dance.gan.config.named_settings import flat
from dance.gan.models.torch_defaults import plain_torch, rng
from dance.gan.nodes.network import content
from dance.gan.nodes.node import build_generator
from dance.gan.output.pictures import column_names, columns_for, samples_png

_DRAWN = 64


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
    picture = writable(picture or f"{path}.png")
    images: Tensor | None
    classes: Sequence[str] = ()
    if file.kind == "private":
        lines, images, classes = drawn(file)
    elif file.kind == "gaussians":
        hub, classes = merged([file])
        counts, images = hub.fits[1]["clusters"][:, 0], hub.sample(8 * columns_for(len(classes)))
        lines = [f"Gaussians of {name_of(file, file.about.get('name'))}: {shape_text(hub.shape)}"]
        lines.append(f"  clusters  {len(counts)}, of {counts.min():,.0f} to {counts.max():,.0f} images each")
    elif file.kind == "summary":
        lines, images = _summary(file)
    else:
        terms = plan_in(file)
        lines = [
            f"{file.kind} of {visible(terms.name)}, node {terms.number} of {len(terms.names)}",
            f"  nodes     {visible(', '.join(terms.names))}",
            f"  images    {shape_text(terms.shape)}; it represents {terms.share:.1%} of all",
            f"  settings  {_settings(terms)}",
        ]
        more, images = _plan(file, terms) if file.kind == "plan" else _generator(file, terms)
        lines += more
    if file.kind in ("summary", "plan", "generator") and (names := classes_in(file)):
        lines.append(f"  classes   {visible(', '.join(names))}")
    lines.append(f"  size      {len(file.raw):,} bytes")
    if images is not None:
        columns = columns_for(len(classes)) if classes else None
        write_atomic(picture, samples_png(images, columns, column_names(classes)))
        lines.append(f"  picture   {visible(picture)}")
    return "\n".join(lines)


def _summary(file: File) -> tuple[list[str], Tensor | None]:
    name, shape = name_of(file, file.about.get("name")), shape_of(file)
    centres, counts = map(content, summary_in(file, shape))
    known = counts > 0
    number = counted(file.value("images", int), "image")
    lines = [f"summary of {name}: {number}, {shape_text(shape)}"]
    if not known.any():
        return [*lines, f"  clusters  none, as it has fewer than {LEAST} images"], None
    each = ", ".join(f"{count:,.0f}" for count in counts[known].tolist())
    lines.append(f"  clusters  {int(known.sum())}, with these numbers of images: {each}")
    return lines, centres[known].view(-1, *thumbnail_shape(shape))


def _plan(file: File, terms: NodePlan) -> tuple[list[str], Tensor | None]:
    centres, counts = map(content, summary_in(file, terms.shape, first=1))
    weights = weights_in(file)
    order = weights.argsort(descending=True, stable=True)
    order = order[(counts[order] > 0) & (weights[order] > 0)]
    if not len(order):
        return ["  learns    all its images as they are"], None
    each = ", ".join(f"{weight:.2g}" for weight in weights[order].tolist())
    kinds = f"{len(order)} of {int((counts > 0).sum())} clusters"
    drawn = centres[order].view(-1, *thumbnail_shape(terms.shape))
    return [f"  learns    {kinds}, sampled with these weights: {each}"], drawn


def _generator(file: File, terms: NodePlan) -> tuple[list[str], Tensor]:
    node = build_generator(terms.config, terms.shape, 0)
    change = content(file.packet(0, terms.codec, (len(node.net.theta),)))
    node.net.theta.add_(change)
    node.fits = {0: sketches_in(file, terms)}
    given = []
    if terms.classes:  # those that this node has
        counts, labels = node.fits[0]["clusters"].T
        held = torch.tensor(sorted({*labels[counts > 0].long().tolist()}))
        given.append(held[torch.arange(_DRAWN) % len(held)])
    noise = torch.randn(
        _DRAWN, terms.config.latent, generator=rng(terms.config.seed, 0, 0, "noise", "sample")
    )
    with torch.no_grad():
        images: Tensor = node.network()(noise, *given)
    return [f"  weights   {len(change):,} in {terms.codec}"], images


def _settings(terms: NodePlan) -> str:
    """Returns the settings that differ from the defaults, and always rounds and seed."""
    values, default = flat(terms.about()["settings"]), flat(RunConfig().to_json())
    shown = [name for name in values if name in ("rounds", "seed") or values[name] != default.get(name)]
    return visible(", ".join(f"{name} {values[name]}" for name in shown))
