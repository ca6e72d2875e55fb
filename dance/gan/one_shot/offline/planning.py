"""The hub's first offline step: it turns the nodes' summaries into a plan for each node.

A plan holds the settings of the run, a sampling weight for each of the node's clusters, and a copy of its
summary. The weights divide the kinds of images among the nodes, each of which then trains a generator alone
(the algorithm "experts"). Nodes have numbers from 1, in the order of their names.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Sequence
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
from dance.gan.builtin.data.node_data import check_sizes
from dance.gan.common.settings import refusal
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.container import File, read, write
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.experts.summary import CLUSTERS, WEIGHT, read_summary
from dance.gan.one_shot.messages import NONE, encode_packet
from dance.gan.one_shot.offline.fields import (
    CONVERSION_SETTINGS,
    SummaryFields,
    check_labelled_alike,
    index_by_name,
    read_common_format,
)
from dance.gan.one_shot.offline.node_plan import CENTRES_CODEC, check_offline_config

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
    config = _make_run_config(config or RunConfig(), len(files))
    classes = _merge_classes(files, config)
    config = replace(config, conditional=bool(classes), num_classes=len(classes))
    config = with_model_defaults(config, named)
    check_offline_config(config, shape)
    image_counts = [file.parse(SummaryFields).images for file in files]
    check_sizes(config, dict(zip(names, image_counts, strict=True)), "plan without it")

    messages = {number: read_summary(file, shape, CENTRES_CODEC) for number, file in enumerate(files, 1)}
    hub = Hub(config, shape, image_counts)
    weights = dict.fromkeys(messages, torch.ones(CLUSTERS))
    if config.experts.plan != "none":
        with use_torch_threads(1):
            weights = hub.plan(dict(enumerate(files, start=1)))

    # The run's id is the hash of its summaries and of this template, so that equal inputs give equal plans.
    template = {"run": "", "name": names[0], "number": 1, "names": names, "share": 0.0, "shape": shape}
    settings = {name: config.to_json()[name] for name in OFFLINE_PLAN_FIELDS}
    template |= {"range": value_range, "settings": settings} | ({"classes": classes} if classes else {})
    inputs = "".join(file.digest for file in files) + json.dumps(template, sort_keys=True)
    template["run"] = hashlib.sha256(inputs.encode()).hexdigest()[:_RUN_ID_LENGTH]
    paths = _choose_paths(names, Path(out).expanduser())
    for number, (name, file) in enumerate(files_by_name.items(), start=1):
        metadata = template | {"name": name, "number": number, "share": float(hub.shares[number - 1])}
        metadata |= {key: getattr(file.parse(SummaryFields), key) for key in ("images", *CONVERSION_SETTINGS)}
        weights_packet = encode_packet(weights[number], NONE, config.seed, 0, HUB, f"{WEIGHT}.{number}")
        write(paths[name], "plan", metadata, [weights_packet, *messages[number].values()])
    return paths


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
    for file in files:
        all_classes.extend(adopt_spellings(file.parse(SummaryFields).classes, all_classes))
    check_labelled_alike(files)
    if all_classes and not config.paints:
        raise DanceError(
            f"{escape_invisible(files[0].path)} has labels, which --model {config.model} cannot learn at a "
            "node that lacks some classes; add --model painter, or make the summaries without --conditional"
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
