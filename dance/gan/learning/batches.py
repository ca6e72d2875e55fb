"""`MixedBatches`: the recipe of `dance learn`, for the user's own network."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from torch import nn

from dance.gan.common.torch_defaults import plain_torch
from dance.gan.learning.config import make_config
from dance.gan.learning.recipe import Recipe
from dance.gan.styled.students import Batch


class MixedBatches:
    """An endless iterable of the batches on which `learn` trains, for your own network.

    Each batch has images, targets and offsets, on the CPU. The images are standardized and augmented, and
    have the run's size up to 64 pixels, or 128 with masks. Add the offsets to the logits: they restrict the
    softmax of a real image to the site's own classes.

    Args:
        run, folder: As for `learn`.
        settings: The fields of `LearnConfig` that concern the images, such as ``site`` and ``turn``.

    Attributes:
        class_names: The classes in the order of their numbers; for masks, the first is the background.
        colours: A module that standardizes this site's images. Apply it before the trained network.

    Raises:
        ValueError: The run has neither classes nor masks, or the folder does not suit it.
        DanceError: The folder or the run cannot be read.

    Example::

        for images, targets, offsets in islice(dance.gan.MixedBatches("run", "lab-a"), 1000):
            loss = F.cross_entropy(network(images) + offsets, targets)
    """

    @plain_torch()
    def __init__(self, run: str | Path, folder: str | Path, **settings: Any) -> None:
        self._recipe = Recipe(make_config(run, folder, **settings))
        self.class_names = self._recipe.class_names
        self.colours: nn.Module = self._recipe.colours

    def __iter__(self) -> Iterator[Batch]:
        return self._recipe.draw_batches()
