"""Reads the real images that a script passes, and makes batches like them that have no pixels."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, TensorDataset

from dance.gan.common import trees

_BATCH_SIZE = 25
_MAX_LABEL_DIMS = 2  # a tensor with more is a source image or a mask


def iterate_batches(source: object) -> Iterable[object]:
    """Returns the batches of a tensor, a pair of images and labels, a Dataset or a loader."""
    if source is None:
        return ()
    if isinstance(source, Tensor):
        return torch.split(source, _BATCH_SIZE) if len(source) else ()
    if isinstance(source, (tuple, list)) and _are_columns(source):
        source = TensorDataset(*source)
    if isinstance(source, Iterable) and not isinstance(source, (str, Mapping, Dataset)):
        return source
    if isinstance(source, (str, Mapping)) or not hasattr(source, "__getitem__"):
        raise ValueError(
            f"attach: gan.evaluate expected images as a tensor, a Dataset or a loader, got a "
            f"{type(source).__name__}; dance.data.FolderDataset reads folders"
        )
    return DataLoader(cast(Dataset[object], source), _BATCH_SIZE)


def _are_columns(items: Iterable[Any]) -> bool:
    """Tells images with their labels from a list of batches, which all have as many dimensions."""
    return all(isinstance(item, Tensor) for item in items) and len({item.dim() for item in items}) > 1


def find_images(batch: object) -> Tensor:
    """Returns the first of the floating-point tensors with the most dimensions."""
    tensors = [tensor for tensor in trees.list_tensors(batch) if tensor.is_floating_point()]
    if not tensors:
        raise ValueError(
            "attach: gan.evaluate found no floating-point images in a batch; convert them as for training"
        )
    return max(tensors, key=Tensor.dim)


class BlankBatches:
    """Batches with the labels of those that were added, and with NaN in place of all pixels."""

    def __init__(self) -> None:
        self.shape: tuple[int, ...] = ()
        """Of the images in a batch."""
        self._structure: object = None
        self._first_tensors: list[Tensor] = []
        self._labels: dict[int, list[Tensor]] = {}  # by their index among a batch's tensors
        self._num_images = 0

    def add(self, batch: object) -> None:
        structure, tensors = trees.split(batch)
        images = find_images(batch)
        for index, tensor in enumerate(tensors):
            if tensor is images or tensor.dim() > _MAX_LABEL_DIMS:
                tensors[index] = images.new_full((), math.nan).expand(tensor.shape)
            elif tensor.shape[:1] == images.shape[:1]:
                self._labels.setdefault(index, []).append(tensor.clone())
        if not self._num_images:
            self.shape = tuple(images.shape)
            self._structure = structure
            self._first_tensors = tensors
        self._num_images += len(images)

    def draw(self, count: int) -> Iterator[object]:
        """Yields whole batches of at least ``count`` rows, in which all images are about equally frequent."""
        batch_size = self.shape[0]
        labels = {index: torch.cat(parts) for index, parts in self._labels.items()}
        order = torch.randperm(self._num_images, device="cpu")
        for start in range(0, count, batch_size):
            rows = order[torch.arange(start, start + batch_size, device="cpu") % len(order)]
            tensors = list(self._first_tensors)
            for index, values in labels.items():
                tensors[index] = values[rows.to(values.device)]
            yield trees.join(self._structure, tensors)
