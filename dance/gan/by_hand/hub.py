"""The hub's first step, from summaries to a plan for each node, and its checks of the files that come."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Sequence
from dataclasses import fields, replace
from pathlib import Path

import torch

import dance
from dance.base.write_text import digest, file_name, visible
from dance.codecs.packet import Packet
from dance.data.images import shape_text, size_to_try
from dance.errors import DanceError
from dance.gan.algorithms.experts import Experts
from dance.gan.algorithms.experts.experts import CENTRE, COUNT, HUB, KINDS, WEIGHT
from dance.gan.by_hand.container import File, read, write
from dance.gan.by_hand.mail import Address, Mail
from dance.gan.by_hand.node import summary_in, threads_of_torch
from dance.gan.by_hand.terms import (
    IMAGES,
    Terms,
    check,
    images_of,
    name_of,
    range_of,
    shape_of,
    terms_of,
)
from dance.gan.config import RunConfig
from dance.gan.config.settings import BY_HAND, refusal
from dance.gan.models.build import doubt
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.network import NONE
from dance.gan.nodes.parts import NodeData
from dance.gan.output.progress import say
from dance.gan.runner.resolving import with_rates


@plain_torch()
def plan(
    summaries: Iterable[str | Path], out: str | Path, config: RunConfig | None = None
) -> dict[str, Path]:
    """Writes a plan for each node. The same summaries and settings give the same files, in any order.

    Args:
        summaries: The files of two or more nodes.
        out: The folder to write into.
        config: The settings of the run; only those that a plan can hold.

    Returns:
        The files by the names of their nodes.

    Raises:
        ValueError: A setting is invalid, or cannot travel in a plan.
        DanceError: A summary is damaged, or does not fit the others.
    """
    given = by_name([read(path, "summary") for path in summaries])
    files = [given[name] for name in sorted(given)]
    names = tuple(sorted(given))
    if len(files) < 2:
        raise DanceError(
            f"{'1' if files else 'no'} summary is here, and a plan is for 2 nodes or more; wait for the "
            "others, or train alone with `dance train --algorithm standalone`"
        )
    shape, value_range = alike(files)
    config = _experts(config or RunConfig(), len(files))
    check(config, shape)
    if warning := doubt(config, shape):
        say(warning)
    sizes = [file.value("images", int, 1) for file in files]
    if min(sizes) < config.batch_size:
        name = visible(names[sizes.index(min(sizes))])
        raise ValueError(
            f"--batch-size: {config.batch_size} images a batch, but {name} holds only {min(sizes)}; use a "
            "smaller one"
        )
    came: dict[Address, Packet] = {}
    for number, file in enumerate(files, start=1):
        images_of(file, shape)
        came[number, HUB, CENTRE], came[number, HUB, COUNT] = summary_in(file, shape)
    hub = hub_of(config, came, shape, sizes)
    mail = hub.network.exchange
    assert isinstance(mail, Mail)
    if config.experts.plan == "kinds":
        with threads_of_torch(1):
            hub.plan()
    run = hashlib.sha256("".join(file.digest for file in files).encode())
    terms = Terms(
        run="",
        names=names,
        number=1,
        share=0.0,
        shape=shape,
        value_range=value_range,
        config=config,
    )
    run.update(json.dumps(terms.about(), sort_keys=True).encode())
    plain = [file_name(name, fallback="node") for name in names]
    written = {}
    for number, file in enumerate(files, start=1):
        name, base = names[number - 1], plain[number - 1]
        path = Path(out).expanduser() / f"{base}{f'-{digest(name)}' if plain.count(base) > 1 else ''}.plan"
        own = replace(terms, run=run.hexdigest()[:16], number=number, share=float(hub.shares[number - 1]))
        about = own.about() | {each: file.about.get(each) for each in ("images", *IMAGES)}
        weights = mail.sent.get((HUB, number, WEIGHT)) or dance.encode(torch.ones(KINDS), NONE)
        write(path, "plan", about, [weights, came[number, HUB, CENTRE], came[number, HUB, COUNT]])
        written[name] = path
    return written


def _experts(config: RunConfig, num_nodes: int) -> RunConfig:
    """Returns the config of the run. Raises ValueError for a setting that would not reach the nodes."""
    default = RunConfig()
    for field in fields(RunConfig):
        value = getattr(config, field.name)
        free = field.name in (*BY_HAND, "out", "codec") or value == getattr(default, field.name)
        if not free and (field.name, value) not in (("algorithm", "experts"), ("d_nodes", num_nodes)):
            raise refusal(field.name, f"{value} is no setting that a plan brings to the nodes; drop it")
    if config.experts.plan == "features":  # summaries hold thumbnails, which people can look at
        config = replace(config, experts=replace(config.experts, plan="kinds"))
    return with_rates(replace(config, algorithm="experts", d_nodes=num_nodes, out=None))


def hub_of(
    config: RunConfig, came: dict[Address, Packet], shape: tuple[int, int, int], sizes: Sequence[int]
) -> Experts:
    """Returns node 0 of the run, to which these packets have come."""
    parts = [NodeData(images=torch.empty(size, *shape, device="meta")) for size in sizes]
    return Experts(config, Mail(len(sizes) + 1, HUB, came), parts)


def by_name(files: Sequence[File]) -> dict[str, File]:
    """Returns the files by the names of their nodes; copies of a file count once."""
    found: dict[str, File] = {}
    for file in files:
        name = terms_of(file).name if file.kind == "generator" else name_of(file, file.about.get("name"))
        other = found.setdefault(name, file)
        if other.digest != file.digest:
            remedy = "give each node a --name of its own"
            if file.kind != "summary":
                remedy = "join into another --out"
            raise DanceError(
                f"{visible(other.path)} and {visible(file.path)} are both the {file.noun} of "
                f"{visible(name)}, and differ; leave out the older one, or {remedy}"
            )
    return found


def alike(files: Sequence[File]) -> tuple[tuple[int, int, int], tuple[float, float] | None]:
    """Returns shape and range of all nodes' images. Raises DanceError that names the first that differs."""
    # Private files of 0.2.0 have no range; they take that of the others.
    files = sorted(files, key=lambda file: "range" not in file.about)
    first = shape_of(files[0]), range_of(files[0], "range")
    for file in files[1:]:
        own = shape_of(file), range_of(file, "range") if "range" in file.about else first[1]
        if own == first:
            continue
        if own[0] != first[0]:
            what, other = shape_text(own[0]), shape_text(first[0])
            side, channels = size_to_try((*own[0][1:], *first[0][1:])), max(own[0][0], first[0][0])
            remedy = f"--image-size {side} --image-channels {channels}"
        else:
            what, other = _range_text(own[1]), _range_text(first[1])
            remedy = "--image-range LOW HIGH"
        raise DanceError(
            f"images in {visible(file.path)} are {what}, in {visible(files[0].path)} {other}; make all "
            f"{'summaries' if file.kind == 'summary' else 'files'} again with the same {remedy}"
        )
    return first


def _range_text(span: tuple[float, float] | None) -> str:
    return "of 8 bits" if span is None else "from {:g} to {:g}".format(*span)
