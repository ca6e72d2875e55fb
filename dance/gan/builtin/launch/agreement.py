"""Each rank of torchrun has its own command line, so it follows the hub's plan, and compares its images."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from dance.base.read_text import read_json
from dance.data import ImageData
from dance.distributed.groups.settings_check import describe_differences
from dance.gan.builtin.config import AUTO, HUB, RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.named_settings import apply_settings
from dance.gan.builtin.data.folders import Gather, find_differing_node
from dance.gan.builtin.data.label_history import hash_labels
from dance.gan.builtin.launch.hub_settings import FILES, follow_hub
from dance.gan.builtin.meeting import Plan
from dance.gan.builtin.models.custom import is_process_local
from dance.gan.builtin.output.files import copy_run
from dance.gan.common.meeting import SharedError

_PIXEL_TOLERANCE = 0.02  # the root mean square difference that rounding can explain


def follow_plan(config: RunConfig, explicit: Collection[str], plan: Plan, node: int) -> RunConfig:
    """Returns the config of a node. Raises SharedError if it refuses the plan."""
    if config.resume not in (None, AUTO) and not plan.resumes and node != HUB:
        raise SharedError(f"--resume is given at node {node}, but not at node {HUB}; add it there")
    for role in ("generator", "discriminator"):  # Such a name only stands for the caller's `models`.
        if role not in explicit and is_process_local(plan.settings.get(role)):
            config = apply_settings(config, {role: plan.settings[role]})
    try:
        config = follow_hub(config, explicit, plan.settings)
    except ValueError as error:
        raise SharedError(str(error)) from None
    if not plan.resumes:
        return replace(config, out=str(config.folder), resume=None)
    if config.resume is not None and config.resume != AUTO:
        copy_run(Path(config.resume), config.folder)
    saved_path = config.folder / "config.json"
    if plan.settings["data"] == FILES and "data" not in explicit and saved_path.exists():
        config = replace(config, data=reveal_data(read_json(saved_path), config.folder)["data"])
    return replace(config, out=str(config.folder), resume=str(config.folder))


def check_data(data: ImageData, gather: Gather, *, private: bool = False) -> None:
    """Raises DanceError, at all nodes, if nodes that partition one data set have read different data.

    Pixels are compared roughly, as libraries may round differently. Of `private` data only shape and number
    of classes are compared: even a digest of the labels would reveal one to anyone who knows all the others.
    """
    description: dict[str, Any] = {"shape": data.shape, "classes": data.num_classes}
    if not private:
        description = {"images": len(data.images), **description, "labels": hash_labels((), data.labels)[:8]}
    rows = gather(description)
    differences = [
        f"{name} {text}" for name in description if (text := describe_differences(rows, name, "node"))
    ]
    if not differences and not private:
        node = find_differing_node(data.images.flatten(1), _PIXEL_TOLERANCE, gather)
        differences = [] if node is None else [f"node {node} has other images than node 0"]
    if differences:
        raise SharedError(
            f"--data differs between the nodes: {differences[0]}; give all the same images, or use "
            "--partition folders, where each D-Node has its own folder or Dataset"
        )
