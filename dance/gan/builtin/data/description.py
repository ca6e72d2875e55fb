"""What a checkpoint records of a run's images."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dance.data import ImageData
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import NodeData, RunData, declared_range, is_private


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
