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

    The recipe has these parts:

    - Half of each batch is samples of all classes in all styles, and half is the site's real images. The
      site's own style comes three times as often as another, and a class more often if few sites have it.
    - Three quarters of the samples exaggerate their class, by moving it 1.4 or 1.8 times as far from the mean
      of the classes in the generator. A class is otherwise faint in a style that has never shown it.
    - The softmax of a real image covers only the site's own classes, or the network would learn that real
      images never show the others.
    - The colours of each site and style get the same mean and covariance. Hounsfield units are kept; for
      other images whose brightness is a measurement, pass ``standardize=False``.
    - Each image is zoomed, with ``turn`` also turned by any angle, and three in ten are made grey.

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

        batches = dance.gan.MixedBatches("run", "lab-a")
        for images, targets, offsets in itertools.islice(batches, 1000):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(network(images) + offsets, targets).backward()
            optimizer.step()
        model = torch.nn.Sequential(batches.colours, network)  # takes the site's images as they are
    """

    @plain_torch()
    def __init__(self, run: str | Path, folder: str | Path, **settings: Any) -> None:
        self._recipe = Recipe(make_config(run, folder, **settings))
        self.class_names = self._recipe.class_names
        self.colours: nn.Module = self._recipe.colours

    def __iter__(self) -> Iterator[Batch]:
        return self._recipe.draw_batches()
