"""The comparison of settings that all nodes of a run must share, before data is read or messages are sent.

Each process has its own command line. Nodes with different settings would train different models, or wait for
messages that no node sends. If all agree only a digest is sent, else the settings, but never file paths.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from typing import Any

import torch

import dance
from dance.data import ImageData
from dance.data.sources import names
from dance.distributed.settings_check import Gather, by_value, gather_settings
from dance.errors import DanceError
from dance.gan.config import RunConfig
from dance.gan.config.model_specs import CUSTOM, discriminator_of, generator_of
from dance.gan.config.named_settings import flat
from dance.gan.nodes.node import discriminator_net, generator_net
from dance.gan.nodes.node_data import FOLDERS
from dance.gan.output.commands import RUN as RUN

# Settings that may differ: paths, hardware, conversions of images (whose shapes are compared), simulation.
_OWN = {
    *("data", "out", "resume", "tensorboard", "table", "threads", "device", "timeout"),
    *("image_size", "image_channels", "public_test"),
    *("simulate", "links", "compute", "stragglers", "lose", "stack", "virtual_seconds", "evaluate_megabytes"),
    "num_classes",  # follows from the data; only a resumed config has it
}
# The root mean square differences of pixels, and of weights, that rounding does not explain.
_OTHER_PIXELS, _OTHER_WEIGHTS = 0.02, 1e-4
_PROJECTIONS = 4
# Settings of node 0, which all nodes adopt.
_FIRST = ("evaluate_every", "evaluate_at", "evaluate_images", "evaluate_accuracy")


def agreed(config: RunConfig, gather: Gather, *, auto: bool = False) -> tuple[RunConfig, str]:
    """Returns the config with node 0's evaluation settings, and a unique name for the run.

    gather: returns the int64 vectors of all nodes, a row each. auto: nodes resume if they find a checkpoint.
    Raises DanceError at all nodes, naming the first setting that differs, its values and the nodes.
    """
    name = int(os.environ.get(RUN) or os.urandom(7).hex(), 16)
    run = f"{int(gather(torch.tensor([name]))[0, 0]):014x}"
    resumes = gather(torch.tensor([0 if config.resume is None else 1]))[:, 0].tolist()
    said = by_value([{"resume": "given" if each else None} for each in resumes], "resume", "node")
    if said is not None and not auto:
        raise DanceError(f"--resume differs between the nodes: {said}; start all with the same value")
    given = gather_settings(settings_of(config), gather)
    if given is None:
        return config, run
    check_equal(given)
    changes = {field: given[0][field] for field in _FIRST}
    return RunConfig.from_json({**config.to_json(), **changes}), run


def check_data(data: ImageData, gather: Gather, *, private: bool = False) -> None:
    """Raises DanceError, at all nodes, if nodes that partition one data set have read different data.

    Pixels are compared roughly, as libraries may round differently. private: they are not, and nor are the
    number of images and their labels, whose digest would reveal a label to anyone who knows all the others.
    """
    own: dict[str, Any] = {} if private else {"images": f"{len(data.images)} images"}
    own |= {"shape": list(data.shape), "classes": data.num_classes}
    if data.labels is not None and not private:
        own["labels"] = hashlib.sha256(data.labels.to(torch.int64).numpy().tobytes()).hexdigest()[:8]
    given = gather_settings(own, gather)
    found = [f"{name} {said}" for name in own if given and (said := by_value(given, name, "node"))]
    if not found and not private and (node := _first_unlike(data.images.flatten(1), _OTHER_PIXELS, gather)):
        found = [f"node {node} has other images than node 0"]
    if found:
        raise DanceError(
            f"--data differs between the nodes: {found[0]}; give all the same images, or use "
            "--partition folders, where each D-Node has its own folder or Dataset"
        )


def check_networks(config: RunConfig, image_shape: Sequence[int], gather: Gather) -> None:
    """Raises DanceError, at all nodes, if a custom network starts with other weights where it must not."""
    for role, spec, make in (
        ("generator", generator_of(config), generator_net),
        ("discriminator", discriminator_of(config), discriminator_net),
    ):
        if spec is CUSTOM and role in config.spec.start_equal(config):
            net = make(config, image_shape)
            frozen = [
                each.detach().flatten().float() for each in net.module.parameters() if not each.requires_grad
            ]
            if node := _first_unlike(torch.cat([net.theta, *frozen])[None], _OTHER_WEIGHTS, gather):
                raise DanceError(
                    f"the {role} of node {node} starts with other weights than that of node 0; build the "
                    "same module everywhere after torch.manual_seed(0), or pass a function that builds it"
                )


def _first_unlike(rows: torch.Tensor, tolerance: float, gather: Gather) -> int:
    """Returns the first node whose matrix differs from node 0's by random projections; 0 if none does."""
    random, sums = torch.Generator().manual_seed(0), []
    for _ in range(_PROJECTIONS):
        left, right = (torch.randint(2, (size,), generator=random).to(rows) * 2 - 1 for size in rows.shape)
        sums.append(float(left @ rows @ right) / rows.numel() ** 0.5)
    found = gather(torch.tensor(sums, dtype=torch.float64).view(torch.int64)).view(torch.float64)
    return int(((found - found[0]).abs() > tolerance).any(1).long().argmax())


def settings_of(config: RunConfig) -> dict[str, Any]:
    """Returns the compared settings by name; those of groups as `acgan.period`."""
    # Unlike the name of a data set, a path is private.
    data = config.data if config.data in names() and config.partition != FOLDERS else "files"
    values = {name: value for name, value in flat(config.to_json()).items() if name not in _OWN}
    return {"version": dance.__version__, "data": data, **values}


def shared_settings(config: RunConfig) -> dict[str, Any]:
    """Returns the settings that a node must have to join a run in progress."""
    return {name: value for name, value in settings_of(config).items() if name not in _FIRST}


def check_equal(given: Sequence[Mapping[str, Any]]) -> None:
    """Raises DanceError that names the first setting with different values at the nodes, in order."""
    fields = list(dict.fromkeys(["version", *(field for values in given for field in values)]))
    for field in fields:
        said = None if field in _FIRST else by_value(given, field, "node")
        if said is not None and field == "version":
            raise DanceError(
                f"nodes run different versions of dance: {said}; install the same one everywhere"
            )
        if said is not None:
            flag = "--" + field.replace("_", "-")
            raise DanceError(f"{flag} differs between the nodes: {said}; start all with the same value")
