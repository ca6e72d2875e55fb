"""Completes the checkpoints of earlier releases on loading."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from pathlib import Path

from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models.build import count_parameters
from dance.gan.builtin.models.build import generator as built_generator
from dance.gan.builtin.nodes.node_data import run_data

_LARGEST_SIDE = 1024  # of images whose size a checkpoint does not tell


def infer_shape(config: RunConfig, numel: int, folder: Path) -> tuple[int, ...]:
    """Returns the image shape of a 0.1 run: its data's, or the only square with `numel` parameters."""

    def fits(shape: tuple[int, ...]) -> bool:
        with suppress(ValueError):  # too small for the model
            return count_parameters(built_generator, config, shape) == numel
        return False

    with suppress(DanceError, ValueError, OSError):
        data = run_data(dataclasses.replace(config, simulate=True))
        shape = tuple(data.parts[0].shape[1:])
        if fits(shape):
            return shape
    sides = range(1, _LARGEST_SIDE) if config.image_size is None else [config.image_size]
    squares = []
    for side in sides:
        squares += [(1, side, side), (3, side, side)]
    matches = [square for square in squares if fits(square)]
    if len(matches) != 1:
        raise DanceError(
            f"{folder} does not say which size its images have, and its data ({config.data}) is not there; "
            "put the data back, or call dance.gan.load_generator with image_shape=(channels, height, width)"
        )
    return matches[0]
