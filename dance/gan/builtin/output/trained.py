"""Loads the generator of a saved run of `dance train`.

Node 0 of a run holds its generator. A mixture has one expert per node, and its `Choice` selects one by the
last column of noise.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from torch import nn

from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.custom import registered
from dance.gan.builtin.models.from_noise import Choice
from dance.gan.builtin.models.mixture import Mixture
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.migration import RELATIVE, infer_shape
from dance.gan.builtin.process import say
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import PROGRAM, TrainedGenerator, export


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
    state = checkpoint.load(round_folder)
    config = checkpoint.config_of(round_folder, state)
    image_meta = state.meta["images"]  # from `describe_images`
    custom_generator = None if models is None else models.generator
    with registered(custom_generator, "generator") as custom_name:
        config = dataclasses.replace(config, generator=custom_name or config.generator)
        shape = image_shape or image_meta["shape"]
        if not shape:
            shape = infer_shape(config, state.tensors["w"].numel(), folder)
        module = FinishedGenerator(config, shape, state.tensors).module(raw=raw)
    if image_meta[RELATIVE]:
        _support_truncation(module, config)

    class_names = image_meta["class_names"] if config.conditional else []
    value_range = None if image_meta["range"] is None else tuple(image_meta["range"])
    return TrainedGenerator(
        module, shape, class_names=class_names, value_range=value_range, round=state.round
    )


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
    """Returns the newest round that has a generator."""
    round_folder = checkpoint.latest(folder)
    if round_folder is not None:
        return round_folder
    if not folder.exists():
        raise DanceError(f"{folder} does not exist; give the --out folder of a run")
    if (folder / "config.json").exists():
        remedy = "the run has saved no round yet; wait for its first checkpoint (--checkpoint-every)"
    elif (folder / "checkpoints").exists():
        remedy = "its generator is at the machine of node 0; take that machine's folder"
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
