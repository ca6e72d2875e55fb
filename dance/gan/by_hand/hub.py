"""The hub's two offline steps: from summaries to plans, and from generators to the folder of a run."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import torch

from dance.base.files import claimed, write_atomic
from dance.base.threads import torch_threads
from dance.base.write_text import digest, file_name, visible
from dance.data import ImageData, load
from dance.data.images import shape_text, size_to_try
from dance.errors import DanceError
from dance.gan.algorithms import gaussians
from dance.gan.algorithms.experts.experts import WEIGHT
from dance.gan.algorithms.experts.hub import Hub
from dance.gan.algorithms.experts.summary import CLUSTERS, Summary
from dance.gan.algorithms.moments.generator import PrivateGenerator
from dance.gan.algorithms.moments.terms import promise
from dance.gan.by_hand.container import File, read, write
from dance.gan.by_hand.gaussians import KIND as GAUSSIANS
from dance.gan.by_hand.gaussians import merged as merged_gaussians
from dance.gan.by_hand.node import summary_in
from dance.gan.by_hand.private import KIND as PRIVATE
from dance.gan.by_hand.private import merged
from dance.gan.by_hand.terms import (
    IMAGES,
    NodePlan,
    check,
    classes_in,
    images_of,
    name_of,
    plan_in,
    range_of,
    shape_of,
    sketches_in,
)
from dance.gan.config import RunConfig
from dance.gan.config.defaults import with_model_defaults, with_rates
from dance.gan.config.model_specs import model_of
from dance.gan.config.settings import BY_HAND, refusal
from dance.gan.metrics import Evaluation
from dance.gan.models.build import count_parameters, doubt, generator
from dance.gan.models.gaussians import LEAST
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.network import HUB, NONE, content, encoded
from dance.gan.nodes.node_data import fit_of
from dance.gan.output import checkpoint
from dance.gan.output.folder import RunFolder
from dance.gan.output.progress import say
from dance.gan.output.rows import file_row, line
from dance.gan.output.trained import RELATIVE, export_run
from dance.gan.runner.stopping import Stop


@plain_torch()
def plan(
    summaries: Iterable[str | Path],
    out: str | Path,
    config: RunConfig | None = None,
    *,
    named: Collection[str] = (),
) -> dict[str, Path]:
    """Writes a plan for each node. The same summaries and settings give the same files, in any order.

    Args:
        summaries: The files of two or more nodes.
        out: The folder to write into.
        config: The settings of the run; only those that a plan can hold.
        named: As for `dance.gan.run`: settings that the painter's own defaults do not replace.

    Returns:
        The plan files by node name.

    Raises:
        ValueError: A setting is invalid, or cannot be stored in a plan.
        DanceError: A summary is damaged, or does not fit the others.

    Example::

        plan(["clinic-a.summary", "clinic-b.summary"], "plans", RunConfig(rounds=5000))
    """
    given = by_name([read(path, "summary") for path in summaries])
    files = [given[name] for name in sorted(given)]
    names = tuple(sorted(given))
    if len(files) < 2:
        raise DanceError(
            f"{'1' if files else 'no'} summary is here, and a plan is for 2 nodes or more; wait for the "
            "others, or train alone with `dance train --algorithm standalone`"
        )
    shape, span = alike(files)
    config = _planned_config(config or RunConfig(), len(files))
    classes = _classes_of(files, config)
    config = with_model_defaults(replace(config, conditional=bool(classes), num_classes=len(classes)), named)
    check(config, shape)
    if warning := doubt(config, shape):
        say(warning)
    sizes = [file.value("images", int, 1) for file in files]
    if model_of(config).sketches and min(sizes) < LEAST:
        raise ValueError(
            f"--model painter: a node has {min(sizes)} images, and needs {LEAST}; plan without it"
        )
    if min(sizes) < config.batch_size:
        name = visible(names[sizes.index(min(sizes))])
        raise ValueError(
            f"--batch-size: {config.batch_size} images per batch, but {name} holds only {min(sizes)}; use a "
            "smaller one"
        )
    came = {}
    for number, file in enumerate(files, start=1):
        images_of(file, shape)
        came[number] = summary_in(file, shape)
    hub, weights = Hub(config, shape, sizes), dict.fromkeys(came, torch.ones(CLUSTERS))
    if config.experts.plan != "none":
        with torch_threads(1):
            weights = hub.plan({number: Summary(*map(content, came[number])) for number in came})
    run = hashlib.sha256("".join(file.digest for file in files).encode())
    terms = NodePlan(run="", names=names, number=1, share=0.0, shape=shape, value_range=span, config=config)
    terms = replace(terms, classes=classes)
    run.update(json.dumps(terms.about(), sort_keys=True).encode())
    plain = [file_name(name, fallback="node") for name in names]
    written = {}
    for number, file in enumerate(files, start=1):
        name, base = names[number - 1], plain[number - 1]
        path = Path(out).expanduser() / f"{base}{f'-{digest(name)}' if plain.count(base) > 1 else ''}.plan"
        own = replace(terms, run=run.hexdigest()[:16], number=number, share=float(hub.shares[number - 1]))
        about = own.about() | {each: file.about.get(each) for each in ("images", *IMAGES)}
        packet = encoded(weights[number], NONE, config.seed, 0, HUB, f"{WEIGHT}.{number}")
        write(path, "plan", about, [packet, *came[number]])
        written[name] = path
    return written


def _classes_of(files: Sequence[File], config: RunConfig) -> tuple[str, ...]:
    """Returns the classes of all summaries. Raises DanceError unless all or none can train with labels."""
    found = {file.path: classes_in(file) for file in files}
    if labelled := next((path for path, own in found.items() if own), None):
        if other := next((path for path, own in found.items() if not own), None):
            raise DanceError(
                f"{visible(labelled)} has labels, and {visible(other)} has none; make all summaries with "
                "--conditional, or all without"
            )
        if not model_of(config).sketches:
            raise DanceError(
                f"{visible(labelled)} has labels, which --model {config.model} cannot learn at a node that "
                "lacks some classes; add --model painter, or make the summaries without --conditional"
            )
    return tuple(dict.fromkeys(name for own in found.values() for name in own))


def _planned_config(config: RunConfig, num_nodes: int) -> RunConfig:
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


def by_name(files: Sequence[File]) -> dict[str, File]:
    """Returns the files by the names of their nodes; copies of a file count once."""
    found: dict[str, File] = {}
    for file in files:
        name = plan_in(file).name if file.kind == "generator" else name_of(file, file.about.get("name"))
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


@dataclass(frozen=True, kw_only=True)
class Joined:
    """The outcome of `join`.

    Attributes:
        folder: The folder of the run.
        names: The nodes whose generators it has.
        missing: The other nodes of the plan.
        share: Their share of all images.
        evaluation: The comparison with real images; None without any.
    """

    folder: Path
    names: tuple[str, ...]
    missing: tuple[str, ...]
    share: float
    evaluation: Evaluation | None = None


def join(
    generators: Iterable[str | Path], out: str | Path, *, data: str | Path | ImageData | None = None
) -> Joined:
    """Merges the nodes' generators into one, in a folder for `load_generator` and `dance sample`.

    Generators that were merged there before are kept, so that a late one can be added alone.

    Args:
        generators: Files of `train`, of `gaussians`, or of `private`.
        out: The folder of the run.
        data: Real images at the hub to evaluate on; they are converted as at the nodes. With private
            generators they count as public: the scores depend on them, but no picture shows them.

    Returns:
        The merged and the missing nodes, and the evaluation.

    Raises:
        ValueError: The images of `data` have another shape.
        DanceError: A file is damaged or does not fit the others, or `out` cannot be written.

    Example::

        missing = join(["clinic-a.generator", "clinic-b.generator"], "runs/joined").missing
    """
    paths = [*generators]
    kind = read(paths[0]).kind if paths else ""
    return _join(paths, kind if kind in (PRIVATE, GAUSSIANS) else "generator", out, data)


def join_private(files: Sequence[str | Path], out: str | Path) -> tuple[str, ...]:
    """Calls `join` for files of `private` only, as in ``join_private(["a.private"], "runs/joined")``.

    Args:
        files: The files that the nodes have sent.
        out: The folder of the run.

    Returns:
        The names of all nodes in the run.

    Raises:
        DanceError: As `join`, and for a file of another kind.
    """
    return _join(files, PRIVATE, out, None).names


@plain_torch()
def _join(
    paths: Sequence[str | Path], kind: str, out: str | Path, data: str | Path | ImageData | None
) -> Joined:
    new, out, private = [read(path, kind) for path in paths], Path(out).expanduser(), kind == PRIVATE
    if not new:
        raise DanceError("no generator to join; name the files that the nodes have sent")
    with claimed(out, os.urandom(7).hex(), say), torch_threads(1):
        kept = [read(path, kind) for path in sorted((out / "checkpoints").glob(f"node-*.{kind}"))]
        kept = [file for file in kept if file.about.get("run") == new[0].about.get("run")]
        given = dict(sorted(by_name([*kept, *new]).items()))
        planned = kind == "generator"
        names, share = _plan_of(given, new[0]) if planned else tuple(given), 0.0
        shape, span = alike([*given.values()])
        real = None if data is None else _real(data, new[0], shape)
        hub: Hub | PrivateGenerator | gaussians.Hub
        if planned:
            (hub, share), classes = _experts(given, new[0]), classes_in(new[0])
        else:
            hub, classes = (merged if private else merged_gaussians)([*given.values()])
        config = replace(
            hub.config, out=str(out), data=", ".join(names), simulate=True, evaluate_accuracy="off"
        )
        if new[0].about.get("image_fit") == "pad":  # `evaluate` converts real images as the nodes did
            config = replace(config, image_fit="pad", image_size=shape[1])
        images: dict[str, Any] = {
            "shape": list(shape),
            "class_names": list(classes),
            "range": span and list(span),
        }
        images[RELATIVE] = all(file.about.get(RELATIVE) is True for file in given.values())
        missing, done = tuple(name for name in names if name not in given), config.rounds
        about = {"interrupted": False, "missing": missing}
        about |= promise(replace(config, public_test=real is not None)) if private else {}
        rows = [file_row(names.index(name) + 1, kind, len(file.raw)) for name, file in given.items()]
        with Stop() as stop:
            shown, resumed = None if private else real, done if kept else None
            folder = RunFolder(config, images, stop, scored=real, shown=shown, resume_round=resumed)
            with stop.saving():
                head = {"algorithm": {}, "config": config.to_json(), "images": images, "seconds": 0.0}
                saved = out / "checkpoints"
                checkpoint.save(saved, HUB, hub.state_dict(), head, round=done, num_nodes=len(names) + 1)
                for name, file in given.items():
                    mark = f"{names.index(name) + 1:03d}" if planned else file.digest[:16]
                    write_atomic(saved / f"node-{mark}.{kind}", file.raw)
            folder.end(hub, line(rows, config, done, 0.0), about)
        export_run(out)
    there = tuple(name for name in names if name in given)
    return Joined(folder=out, names=there, missing=missing, share=share, evaluation=folder.evaluation)


def _plan_of(given: Mapping[str, File], newest: File) -> tuple[str, ...]:
    """Returns the names of all nodes of a plan. Raises DanceError for a generator of another one."""
    first = plan_in(newest)
    for name, file in given.items():
        if replace(plan_in(file), number=first.number, share=first.share) != first:
            raise DanceError(
                f"{visible(file.path)} is of another plan than {visible(newest.path)}; join those of one "
                f"plan, and let {visible(name)} train with that one"
            )
    return first.names


def _experts(given: Mapping[str, File], newest: File) -> tuple[Hub, float]:
    """Returns the hub with these generators of one plan, and the share of the images of missing nodes."""
    first, came = plan_in(newest), [(plan_in(file), file) for file in given.values()]
    config, count = first.config, len(first.names)
    numel = count_parameters(generator, config, first.shape)
    share = max(0.0, 1.0 - sum(terms.share for terms, _ in came)) if len(came) < count else 0.0
    changes = {terms.number: content(file.packet(0, first.codec, (numel,))) for terms, file in came}
    hub = Hub(with_model_defaults(config, (*BY_HAND, "experts.batches")), first.shape)
    hub.fits = {terms.number: sketches_in(file, first) for terms, file in came}
    hub.shares = [share / max(1, count - len(came))] * count
    for terms, _ in came:
        hub.shares[terms.number - 1] = terms.share
    hub.receive(changes)
    hub.finish(say)
    return hub, share


def _real(data: str | Path | ImageData, file: File, shape: tuple[int, int, int]) -> ImageData:
    """Returns the hub's real images. Raises ValueError for those of another shape."""
    images = data if isinstance(data, ImageData) else load(data, fit_of(images_of(file, shape)))
    if images.shape != shape:
        raise ValueError(
            f"--data: images in {visible(images.name)} are {shape_text(images.shape)}, and the generators "
            f"draw {shape_text(shape)}; give images like those at the nodes"
        )
    return images
