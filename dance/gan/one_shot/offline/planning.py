"""The hub's first offline step: it turns the nodes' summaries into a plan for each node.

A plan holds the settings of the run, a sampling weight for each of the node's clusters, and a copy of its
summary. The weights divide the kinds of images among the nodes, each of which then trains a generator alone
(the algorithm "experts"). Nodes have numbers from 1, in the order of their names.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path

import torch

from dance.base.threads import use_torch_threads
from dance.base.write_text import escape_invisible, hash_text, make_file_name
from dance.data.common.label_text import adopt_spellings
from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.defaults import with_learning_rates, with_model_defaults
from dance.gan.builtin.config.settings import OFFLINE_PLAN_FIELDS
from dance.gan.builtin.models.gaussians import MIN_CLUSTER_IMAGES
from dance.gan.common.settings import refusal
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.container import File, read, write
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.experts.summary import CLUSTERS, WEIGHT
from dance.gan.one_shot.messages import NONE, Packets, encode_packet
from dance.gan.one_shot.offline.fields import (
    CONVERSION_SETTINGS,
    ClassFields,
    SummaryFields,
    read_common_format,
)
from dance.gan.one_shot.offline.node import read_summary
from dance.gan.one_shot.offline.node_plan import NodePlan, check_offline_config, index_by_name

_RUN_ID_LENGTH = 16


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
    files_by_name = index_by_name([read(path, "summary") for path in summaries])
    names = tuple(files_by_name)
    files = list(files_by_name.values())
    if len(files) < 2:
        raise DanceError(
            f"{'1' if files else 'no'} summary is here, and a plan is for 2 nodes or more; wait for the "
            "others, or train alone with `dance train --algorithm standalone`"
        )
    shape, value_range = read_common_format(files)
    if config is None:
        config = RunConfig()
    config = _make_run_config(config, len(files))
    classes = _merge_classes(files, config)
    config = replace(config, conditional=bool(classes), num_classes=len(classes))
    config = with_model_defaults(config, named)
    check_offline_config(config, shape)
    # The run's id, the node's number and its share are filled in later.
    template = NodePlan(
        run="",
        names=names,
        number=1,
        share=0.0,
        shape=shape,
        value_range=value_range,
        config=config,
        classes=classes,
    )
    return _write_plans(template, files, Path(out).expanduser())


def _write_plans(template: NodePlan, files: Sequence[File], folder: Path) -> dict[str, Path]:
    """Completes and writes the plan of each summary's node. Returns the paths by node name."""
    config = template.config
    image_counts = [file.parse(SummaryFields).images for file in files]
    _check_image_counts(config, template.names, image_counts)
    summaries = {number: read_summary(file, template.shape) for number, file in enumerate(files, start=1)}
    hub = Hub(config, template.shape, image_counts)
    weights = _compute_weights(hub, summaries)
    run_id = _derive_run_id(template, files)
    paths = _choose_paths(template.names, folder)
    for number, file in enumerate(files, start=1):
        node_plan = replace(template, run=run_id, number=number, share=float(hub.shares[number - 1]))
        metadata = node_plan.to_json()
        for name in ("images", *CONVERSION_SETTINGS):
            metadata[name] = getattr(file.parse(SummaryFields), name)
        weights_packet = encode_packet(weights[number], NONE, config.seed, 0, HUB, f"{WEIGHT}.{number}")
        write(paths[node_plan.name], "plan", metadata, [weights_packet, *summaries[number].values()])
    return paths


def _check_image_counts(config: RunConfig, names: Sequence[str], image_counts: Sequence[int]) -> None:
    """Raises ValueError if a node has too few images for the model, or for one batch."""
    min_count = min(image_counts)
    if config.paints and min_count < MIN_CLUSTER_IMAGES:
        raise ValueError(
            f"--model painter: a node has {min_count} images, and needs {MIN_CLUSTER_IMAGES}; plan without it"
        )
    if min_count < config.batch_size:
        name = escape_invisible(names[image_counts.index(min_count)])
        raise ValueError(
            f"--batch-size: {config.batch_size} images per batch, but {name} holds only {min_count}; use a "
            "smaller one"
        )


def _compute_weights(hub: Hub, summaries: Mapping[int, Packets]) -> Mapping[int, torch.Tensor]:
    """Returns the sampling weights of each node's clusters. Planning also updates `hub.shares`."""
    if hub.config.experts.plan == "none":
        return dict.fromkeys(summaries, torch.ones(CLUSTERS))
    with use_torch_threads(1):
        return hub.plan(summaries)


def _derive_run_id(template: NodePlan, files: Sequence[File]) -> str:
    """Hashes the summaries and the settings, so that equal inputs give equal plans."""
    hasher = hashlib.sha256()
    for file in files:
        hasher.update(file.digest.encode())
    hasher.update(json.dumps(template.to_json(), sort_keys=True).encode())
    return hasher.hexdigest()[:_RUN_ID_LENGTH]


def _choose_paths(names: Sequence[str], folder: Path) -> dict[str, Path]:
    """Returns a path per node. Names that would give the same file name get a hash as a suffix."""
    stems = [make_file_name(name, fallback="node") for name in names]
    paths = {}
    for name, stem in zip(names, stems, strict=True):
        suffix = f"-{hash_text(name)}" if stems.count(stem) > 1 else ""
        paths[name] = folder / f"{stem}{suffix}.plan"
    return paths


def _merge_classes(files: Sequence[File], config: RunConfig) -> tuple[str, ...]:
    """Returns the classes of all summaries. Raises DanceError unless all or none can train with labels."""
    all_classes: list[str] = []
    labelled_paths = []
    unlabelled_paths = []
    for file in files:
        classes = file.parse(ClassFields).classes
        all_classes.extend(adopt_spellings(classes, all_classes))
        if classes:
            labelled_paths.append(escape_invisible(file.path))
        else:
            unlabelled_paths.append(escape_invisible(file.path))
    if labelled_paths and unlabelled_paths:
        raise DanceError(
            f"{labelled_paths[0]} has labels, and {unlabelled_paths[0]} has none; make all summaries with "
            "--conditional, or all without"
        )
    if labelled_paths and not config.paints:
        raise DanceError(
            f"{labelled_paths[0]} has labels, which --model {config.model} cannot learn at a node that "
            "lacks some classes; add --model painter, or make the summaries without --conditional"
        )
    return tuple(dict.fromkeys(all_classes))  # Drop duplicates, and keep the order.


def _make_run_config(config: RunConfig, num_nodes: int) -> RunConfig:
    """Returns the config of the run. Raises ValueError for a setting that would not reach the nodes."""
    defaults = RunConfig()
    implied_settings = (("algorithm", "experts"), ("d_nodes", num_nodes))
    for field in fields(RunConfig):
        # A plan holds the settings `OFFLINE_PLAN_FIELDS`. "out" is dropped, and "codec" gets a better message
        # later.
        if field.name in (*OFFLINE_PLAN_FIELDS, "out", "codec"):
            continue
        value = getattr(config, field.name)
        if value != getattr(defaults, field.name) and (field.name, value) not in implied_settings:
            raise refusal(field.name, f"{value} is no setting that a plan brings to the nodes; drop it")
    if config.experts.plan == "features":  # Summaries hold thumbnails, which people can look at.
        config = replace(config, experts=replace(config.experts, plan="kinds"))
    return with_learning_rates(replace(config, algorithm="experts", d_nodes=num_nodes, out=None))
