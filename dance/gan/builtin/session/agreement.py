"""The comparison of settings that all nodes of a run must share, before data is read or messages are sent.

Each process has its own command line. Nodes with different settings would train different models, or wait for
messages that no node sends. If all agree only a digest is sent, else the settings, but never file paths.

`gather` all-gathers an int64 vector and returns a row per node, so all nodes must call a function that takes
it.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence

import torch

import dance
from dance.data import ImageData
from dance.data.sets.sources import list_dataset_names
from dance.distributed.settings_check import (
    Gather,
    describe_differences,
    gather_across_versions,
    gather_settings,
    make_version_error,
)
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.model_specs import CUSTOM, discriminator_of, generator_of
from dance.gan.builtin.config.named_settings import flatten_settings
from dance.gan.builtin.config.settings import format_flag
from dance.gan.builtin.data.node_data import FOLDERS
from dance.gan.builtin.models import FlatModule
from dance.gan.builtin.models.build import build_discriminator_net, build_generator_net
from dance.gan.builtin.output.commands import RUN

# The settings in which nodes may differ.
_LOCAL_SETTINGS = {
    # Paths and hardware.
    "data",
    "out",
    "resume",
    "table",
    "threads",
    "device",
    "timeout",
    # The conversion and use of images, whose shapes are compared instead.
    "image_size",
    "image_channels",
    "public_test",
    # Simulation.
    "simulate",
    "links",
    "compute",
    "stragglers",
    "stack",
    "virtual_seconds",
    "evaluate_megabytes",
    # It follows from the data; only a resumed config has it.
    "num_classes",
}
# The settings that all nodes adopt from node 0.
_HUB_SETTINGS = ("evaluate_every", "evaluate_at", "evaluate_images", "evaluate_accuracy")
# The root mean square differences that rounding can explain.
_PIXEL_TOLERANCE = 0.02
_WEIGHT_TOLERANCE = 1e-4
_NUM_PROJECTIONS = 4
_SESSION_NBYTES = 7  # fits a non-negative int64


def make_session_id() -> str:
    """Returns a random hexadecimal id for one launch of a run."""
    return os.urandom(_SESSION_NBYTES).hex()


def agree_on_settings(
    config: RunConfig, gather: Gather, *, auto_resume: bool = False
) -> tuple[RunConfig, str]:
    """Returns the config with node 0's evaluation settings, and the id of this launch.

    With `auto_resume`, nodes resume if they find a checkpoint, so they may differ in `config.resume`.
    Raises DanceError at all nodes, naming the first setting that differs, its values and the nodes.
    """
    session = _agree_on_session(gather)
    resume_flags = gather(torch.tensor([0 if config.resume is None else 1])).flatten().tolist()
    settings_by_node = gather_across_versions(_collect_settings(config), gather)
    if settings_by_node is not None:
        versions = describe_differences(settings_by_node, "version", "node")
        if versions is not None:
            raise make_version_error(versions, "node")
    resume_by_node = [{"resume": "given" if flag else None} for flag in resume_flags]
    difference = describe_differences(resume_by_node, "resume", "node")
    if difference is not None and not auto_resume:
        raise DanceError(f"--resume differs between the nodes: {difference}; start all with the same value")
    if settings_by_node is None:
        return config, session
    _check_equal(settings_by_node)
    hub_settings = {name: settings_by_node[0][name] for name in _HUB_SETTINGS}
    return RunConfig.from_json({**config.to_json(), **hub_settings}), session


def _agree_on_session(gather: Gather) -> str:
    """Returns node 0's session id: the one that its launcher has put in the environment, or a new one."""
    proposal = os.environ.get(RUN)
    if not proposal:
        proposal = make_session_id()
    proposals = gather(torch.tensor([int(proposal, 16)])).flatten()
    return f"{int(proposals[0]):x}".zfill(2 * _SESSION_NBYTES)


def check_data(data: ImageData, gather: Gather, *, private: bool = False) -> None:
    """Raises DanceError, at all nodes, if nodes that partition one data set have read different data.

    Pixels are compared roughly, as libraries may round differently. Of `private` data only shape and number
    of classes are compared: even a digest of the labels would reveal one to anyone who knows all the others.
    """
    difference = _find_metadata_difference(data, gather, private=private)
    if difference is None and not private:
        node = _find_differing_node(data.images.flatten(1), _PIXEL_TOLERANCE, gather)
        if node is not None:
            difference = f"node {node} has other images than node 0"
    if difference is not None:
        raise DanceError(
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


def check_networks(config: RunConfig, image_shape: Sequence[int], gather: Gather) -> None:
    """Raises DanceError, at all nodes, if a custom network must start equal everywhere and does not."""
    roles = config.spec.start_equal(config)
    if "generator" in roles and generator_of(config) is CUSTOM:
        _check_weights("generator", build_generator_net(config, image_shape), gather)
    if "discriminator" in roles and discriminator_of(config) is CUSTOM:
        _check_weights("discriminator", build_discriminator_net(config, image_shape), gather)


def _check_weights(role: str, net: FlatModule, gather: Gather) -> None:
    """Compares the trainable parameters, which `net.theta` holds, and the frozen ones between the nodes."""
    frozen_parameters = [parameter for parameter in net.module.parameters() if not parameter.requires_grad]
    frozen_weights = [parameter.detach().flatten().float() for parameter in frozen_parameters]
    weights = torch.cat([net.theta, *frozen_weights])
    node = _find_differing_node(weights.unsqueeze(0), _WEIGHT_TOLERANCE, gather)
    if node is not None:
        raise DanceError(
            f"the {role} of node {node} starts with other weights than that of node 0; build the "
            "same module everywhere after torch.manual_seed(0), or pass a function that builds it"
        )


def _find_differing_node(matrix: torch.Tensor, tolerance: float, gather: Gather) -> int | None:
    """Returns the first node whose matrix differs from node 0's, judging by a few random projections."""
    generator = torch.Generator().manual_seed(0)
    num_rows, num_columns = matrix.shape
    projections = []
    for _ in range(_NUM_PROJECTIONS):
        row_signs = torch.randint(2, (num_rows,), generator=generator).to(matrix) * 2 - 1
        column_signs = torch.randint(2, (num_columns,), generator=generator).to(matrix) * 2 - 1
        projections.append(float(row_signs @ matrix @ column_signs) / matrix.numel() ** 0.5)
    projection_bits = torch.tensor(projections, dtype=torch.float64).view(torch.int64)
    projections_by_node = gather(projection_bits).view(torch.float64)
    for node, deviations in enumerate(projections_by_node - projections_by_node[0]):
        if (deviations.abs() > tolerance).any():
            return node
    return None


def _collect_settings(config: RunConfig) -> dict[str, object]:
    """Returns the settings that nodes compare. Nested ones have dotted names, such as "acgan.period"."""
    # Unlike the name of a data set, a path is private.
    data = config.data if config.data in list_dataset_names() and config.partition != FOLDERS else "files"
    values = {
        name: value
        for name, value in flatten_settings(config.to_json()).items()
        if name not in _LOCAL_SETTINGS
    }
    return {"version": dance.__version__, "data": data, **values}


def collect_shared_settings(config: RunConfig) -> dict[str, object]:
    """Returns the settings that a node must have to join a run in progress."""
    return {name: value for name, value in _collect_settings(config).items() if name not in _HUB_SETTINGS}


def _check_equal(settings_by_node: Sequence[Mapping[str, object]]) -> None:
    """Raises DanceError that names the first setting with different values at the nodes."""
    all_settings: dict[str, object] = {}
    for settings in settings_by_node:
        all_settings.update(settings)
    for name in all_settings:
        if name in _HUB_SETTINGS:
            continue
        difference = describe_differences(settings_by_node, name, "node")
        if difference is not None:
            flag = format_flag(name)
            raise DanceError(f"{flag} differs between the nodes: {difference}; start all with the same value")
