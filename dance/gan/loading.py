"""Loads the generator of a saved run, whether `dance fit` or `dance train` has written it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import TrainedGenerator
from dance.gan.styled.runs import load_fitted, read_info

if TYPE_CHECKING:
    from dance.gan.builtin.models import Models


@plain_torch()
def load_generator(
    run: str | Path,
    *,
    raw: bool = False,
    models: Models | None = None,
    image_shape: Sequence[int] | None = None,
    site: str | None = None,
) -> TrainedGenerator:
    """Loads the generator from a run's newest checkpoint.

    Args:
        run: The folder of a run, or of one of its rounds (RUN/checkpoints/round-00000500).
        raw: Without the moving average of its weights; for distilled experts, their mixture.
        models: The custom networks that `dance.gan.run` was given.
        image_shape: (channels, height, width), only for a run of dance 0.1 whose data is gone.
        site: In a run of `dance fit`, the site whose images to draw; None: all sites equally.

    Returns:
        The generator, on the CPU and in eval mode.

    Raises:
        DanceError: The folder holds no generator, or a damaged one.

    Example::

        images = load_generator("runs/first").sample(1000, seed=1)
    """
    folder = Path(run).expanduser()
    info = read_info(folder)
    if info is not None:
        if raw:
            raise ValueError(
                f"{folder} is a run of `dance fit`, which gives only the moving average; drop raw"
            )
        return load_fitted(folder, info, site)
    from dance.gan.builtin.output.trained import load_trained

    return load_trained(folder, raw=raw, models=models, image_shape=image_shape, site=site)
