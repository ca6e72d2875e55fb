"""Loads the generator of a saved run of `dance train`.

Node 0 of a run holds its generator. A mixture has one expert per node, and its `Choice` selects one by the
last column of noise.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import nn

from dance.data import ImageData
from dance.errors import DanceError
from dance.gan.builtin.algorithms.base import build_evaluated
from dance.gan.builtin.algorithms.experts.hub import Mixture
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.custom import is_known, registered
from dance.gan.builtin.models.from_noise import Choice
from dance.gan.builtin.nodes.node_data import NodeData, RunData, declared_range, is_private
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.migration import RELATIVE, infer_shape
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import PROGRAM, TrainedGenerator, export


def describe_images(config: RunConfig, data: RunData) -> dict[str, Any]:
    """Returns a checkpoint's metadata about the run's images: shape, classes and range."""
    datasets = []
    if data.real is not None:
        datasets.append(data.real)
    if data.folders is not None:
        datasets.extend(data.folders.nodes.values())
    value_range = _find_value_range(config, datasets)
    return {
        "shape": list(data.parts[0].shape[1:]),
        "class_names": _find_class_names(config, [*datasets, *data.parts]),
        "range": None if value_range is None else list(value_range),
        RELATIVE: True,
    }


def _find_class_names(config: RunConfig, datasets: Sequence[ImageData | NodeData]) -> list[str]:
    """Returns the classes of a conditional run: from the first dataset that names all, or as numbers."""
    if not config.conditional:
        return []
    for dataset in datasets:
        if len(dataset.class_names) == config.num_classes:
            return list(dataset.class_names)
    return [str(label) for label in range(config.num_classes)]


def _find_value_range(config: RunConfig, datasets: Sequence[ImageData]) -> tuple[float, float] | None:
    """Returns the values in the data that -1 and 1 stand for; None means 0 and 255."""
    if is_private(config):  # a range measured on the images would reveal something about them
        return declared_range(config)
    if not datasets and config.image_range and config.image_range[1] > 255:
        return config.image_range
    for dataset in datasets:
        if dataset.value_range:
            return dataset.value_range
    return None


@plain_torch()
def load_trained(
    folder: Path,
    *,
    raw: bool = False,
    models: Models | None = None,
    image_shape: Sequence[int] | None = None,
    site: str | None = None,
) -> TrainedGenerator:
    """Does the work of `dance.gan.load_generator` for a run of `dance train`."""
    round_folder = _find_newest_round(folder)
    if site is not None:
        raise ValueError(f"--site: {folder} is a run of `dance train`, which has no styles; drop it")
    state = checkpoint.load(round_folder, 0)
    config = checkpoint.config_of(round_folder, state)
    image_meta = state.meta["images"]  # from `describe_images`
    custom_generator = None if models is None else models.generator
    with registered(custom_generator, "generator") as custom_name:
        config = dataclasses.replace(config, generator=custom_name or config.generator)
        _check_network_is_known(config, folder)
        shape = image_shape or image_meta["shape"]
        if not shape:
            shape = infer_shape(config, state.tensors["w"].numel(), folder)
        generator = build_evaluated(dataclasses.replace(config, device="cpu"), shape)
        generator.load_state_dict(state.tensors)
        module = generator.module(raw=raw)
    if image_meta[RELATIVE]:
        _support_truncation(module, config)

    class_names = image_meta["class_names"] if config.conditional else []
    value_range = None if image_meta["range"] is None else tuple(image_meta["range"])
    return TrainedGenerator(
        module, shape, class_names=class_names, value_range=value_range, round=state.round
    )


def _check_network_is_known(config: RunConfig, folder: Path) -> None:
    """Raises ValueError if the run's generator was a Python object that this process was not given."""
    if is_known(config.generator):
        return
    message = (
        f"the generator of {folder} was given from Python; give it again, as "
        f"dance.gan.load_generator({str(folder)!r}, models=Models(generator=...))"
    )
    if (folder / PROGRAM).exists():
        message += f", or use {folder / PROGRAM}"
    raise ValueError(message)


def _support_truncation(module: nn.Module, config: RunConfig) -> None:
    """Makes scaled-down noise choose the same expert or class, and keeps mlp experts from fading to grey."""
    choice = getattr(module, "choice", None)
    if not isinstance(choice, Choice):
        return
    choice.make_relative(int(module.latent))  # type: ignore[arg-type]
    is_mlp = (config.generator or config.model) == "mlp"
    # Narrow noise has so few columns that its norm does not reveal whether it was scaled.
    if isinstance(module, Mixture) and is_mlp and not choice.narrow:
        module.keep_means()


def _find_newest_round(folder: Path) -> Path:
    """Returns the newest round with a part of node 0, which holds the generator."""
    round_folder = checkpoint.latest(folder, 0)
    if round_folder is not None:
        return round_folder
    if not folder.exists():
        raise DanceError(f"{folder} does not exist; give the --out folder of a run")
    if checkpoint.latest(folder) or any(folder.glob("checkpoints/round-*/node-*.json")):
        remedy = "its generator is at the machine of node 0; take that machine's folder"
    elif (folder / "config.json").exists():
        remedy = "the run has saved no round yet; wait for its first checkpoint (--checkpoint-every)"
    else:
        remedy = "give the --out folder of a run of `dance train`, or of the hub of `dance fit`"
    raise DanceError(f"{folder} holds no generator: {remedy}")


def export_run(folder: Path, models: Models | None = None) -> None:
    """Exports the generator of a finished run into its folder; a failure is only reported."""
    try:
        export(load_trained(folder, models=models), folder)
    except (Exception, KeyboardInterrupt) as error:  # networks that torch.export refuses, or a full disk
        say(f"{folder / PROGRAM} is not written: {describe_error(error)}")


def describe_error(error: BaseException) -> str:
    """Returns the error of any library as one line."""
    return f"{type(error).__name__}: {error}".strip(": ").splitlines()[0]
