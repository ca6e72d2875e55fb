"""Which images are private, and what a private run takes from its settings instead of from the images."""

from __future__ import annotations

from dataclasses import replace

import torch

from dance.base.write_text import visible
from dance.data import ImageData
from dance.data.sources import names
from dance.data.value_range import BYTES
from dance.errors import DanceError
from dance.gan.config import RunConfig


def is_private(config: RunConfig) -> bool:
    """Returns whether a run protects its images; on a public data set it only simulates that."""
    return config.spec.private and (config.data not in names() or config.partition == "folders")


def is_one_node(config: RunConfig) -> bool:
    """Returns whether all images stay at one node: under any split, one more image would move others."""
    return is_private(config) and config.partition != "folders"


def declared_range(config: RunConfig) -> tuple[float, float] | None:
    """Returns `ImageData.value_range` of a private run, which must not tell whether any image is deep."""
    low, high = config.image_range or BYTES
    return None if (low, high) == BYTES else (float(low), float(high))


def as_declared(config: RunConfig, data: ImageData) -> ImageData:
    """Returns private images with the config's value range and, if it has a number of them, its classes.

    Raises DanceError if the range was inferred from the images.
    """
    if not is_private(config):
        return data
    if data.value_range not in (None, tuple(config.image_range or ())):
        raise DanceError(
            f"{visible(data.name)}: the values of black and white follow from the images, and would reveal "
            "something of them; name them, for example --image-range 0 4095"
        )
    classes = data.class_names or tuple(map(str, range(data.num_classes)))
    data = replace(data, value_range=declared_range(config), class_names=classes)
    wanted = tuple(map(str, range(config.num_classes)))
    if not classes or len(classes) == len(wanted) or not {*classes} <= {*wanted}:
        return data
    numbers = torch.tensor([*map(int, classes)])
    labels, test_labels = (
        None if each is None else numbers[each] for each in (data.labels, data.test_labels)
    )
    return replace(data, labels=labels, test_labels=test_labels, num_classes=len(wanted), class_names=wanted)
