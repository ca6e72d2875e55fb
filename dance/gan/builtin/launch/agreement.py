"""Each process has its own command line, so its settings and images are compared with those of the hub."""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from dance.base.read_text import read_json
from dance.data import ImageData
from dance.data.sets.sources import list_dataset_names
from dance.distributed.groups.settings_check import Gather, describe_differences, gather_settings
from dance.gan.builtin.config import AUTO, HUB, RunConfig
from dance.gan.builtin.config.data_paths import reveal_data
from dance.gan.builtin.config.defaults import non_default_settings
from dance.gan.builtin.config.named_settings import flatten_settings, set_by_name, to_plain_json
from dance.gan.builtin.config.validation import is_custom_network
from dance.gan.builtin.data.node_data import FOLDERS
from dance.gan.builtin.meeting import Plan, SharedError, find_differing_node
from dance.gan.builtin.models.custom import is_process_local
from dance.gan.builtin.output.report import copy_run
from dance.gan.common.settings import format_flag

# The settings that stay at their machine.
_OWN_SETTINGS = {"out", "resume", "threads", "device", "timeout", "public_test"}
# Those in which nodes may differ. The shapes of the images are compared instead.
_FREE_SETTINGS = {"image_size", "image_channels", "num_classes", "links", "stack"}
# Those that all nodes take from the hub.
_HUB_SETTINGS = {"evaluate_every", "evaluate_at", "evaluate_images", "evaluate_accuracy"}
_FILES = "files"  # in place of a path
_PIXEL_TOLERANCE = 0.02  # the root mean square difference that rounding can explain


def list_shared_settings(config: RunConfig) -> dict[str, Any]:
    """Returns the settings without paths, by dotted name."""
    settings = flatten_settings(to_plain_json(config))
    if config.data not in list_dataset_names() or config.partition == FOLDERS:
        settings["data"] = _FILES
    return {name: value for name, value in settings.items() if name not in _OWN_SETTINGS}


def follow_plan(config: RunConfig, named: Collection[str], plan: Plan, node: int) -> RunConfig:
    """Returns the config of a node. In a resumed run it takes the hub's settings, except those it was given.

    Raises SharedError that names the first setting with another value than at the hub.
    """
    if config.resume not in (None, AUTO) and not plan.resumes and node != HUB:
        raise SharedError(f"--resume is given at node {node}, but not at node {HUB}; add it there")
    own_settings = list_shared_settings(config)
    given_names = {*named, *non_default_settings(config)}
    values = config.to_json()
    for name in (own_settings | plan.settings).keys() - _OWN_SETTINGS:
        own_value, hub_value = own_settings.get(name), plan.settings.get(name)
        is_code = name in ("generator", "discriminator") and is_custom_network(hub_value)
        may_import = not is_code or is_process_local(hub_value)
        if name in _HUB_SETTINGS or (plan.resumes and name not in given_names and may_import):
            if name != "data" or hub_value in list_dataset_names():
                set_by_name(values, name, hub_value)
        elif own_value != hub_value and name not in _FREE_SETTINGS:
            raise SharedError(
                f"{format_flag(name)} differs between the nodes: {hub_value} at node {HUB}, {own_value} at "
                f"node {node}; start all with the same value"
            )
    config = replace(RunConfig.from_json(values), **config.objects())
    if plan.resumes and config.resume is not None and config.resume != AUTO:
        copy_run(Path(config.resume), config.folder)
    saved_path = config.folder / "config.json"
    if plan.resumes and plan.settings["data"] == _FILES and "data" not in given_names and saved_path.exists():
        config = replace(config, data=reveal_data(read_json(saved_path), config.folder)["data"])
    return replace(config, out=str(config.folder), resume=str(config.folder) if plan.resumes else None)


def check_data(data: ImageData, gather: Gather, *, private: bool = False) -> None:
    """Raises DanceError, at all nodes, if nodes that partition one data set have read different data.

    Pixels are compared roughly, as libraries may round differently. Of `private` data only shape and number
    of classes are compared: even a digest of the labels would reveal one to anyone who knows all the others.
    """
    difference = _find_metadata_difference(data, gather, private=private)
    if difference is None and not private:
        node = find_differing_node(data.images.flatten(1), _PIXEL_TOLERANCE, gather)
        if node is not None:
            difference = f"node {node} has other images than node 0"
    if difference is not None:
        raise SharedError(
            f"--data differs between the nodes: {difference}; give all the same images, or use "
            "--partition folders, where each D-Node has its own folder or Dataset"
        )


def _find_metadata_difference(data: ImageData, gather: Gather, *, private: bool) -> str | None:
    """Describes the first difference in the number, shape, classes or labels of the nodes' images."""
    metadata: dict[str, object] = {}
    if not private:
        metadata["images"] = f"{len(data.images)} images"
    metadata["shape"] = list(data.shape)
    metadata["classes"] = data.num_classes
    if data.labels is not None and not private:
        label_bytes = data.labels.to(torch.int64).numpy().tobytes()
        metadata["labels"] = hashlib.sha256(label_bytes).hexdigest()[:8]
    metadata_by_node = gather_settings(metadata, gather)
    if metadata_by_node is None:
        return None
    for name in metadata:
        difference = describe_differences(metadata_by_node, name, "node")
        if difference is not None:
            return f"{name} {difference}"
    return None
