"""The batches of extra steps. They come from a second pass, so that epochs stay equal at all ranks."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset


def draw_extra_batches(loader: Iterable[Any]) -> Iterator[Any]:
    """Yields the batches of ``loader`` endlessly, shuffled if possible, and leaves its running pass alone."""
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper communicates in each pass
    if isinstance(loader, DataLoader):
        loader = _copy_loader(loader)
    while True:
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        if is_empty:
            raise ValueError(
                "attach: extra steps read the training data a second time, but that gave no batch; pass a "
                "dataset that can be read again, or leave extra_steps out"
            )


def _copy_loader(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Returns a copy of ``loader`` with its own workers, sampler and random generator."""
    loader_copy = copy.copy(loader)
    attributes = vars(loader_copy)  # a DataLoader refuses setattr
    attributes["_iterator"] = None  # that of persistent workers
    seed = random.Random().getrandbits(63)  # leaves the program's generators alone
    attributes["generator"] = torch.Generator().manual_seed(seed)
    if isinstance(loader.dataset, IterableDataset):
        attributes["dataset"] = copy.copy(loader.dataset)
    else:
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        memo = {id(loader.dataset): loader.dataset}  # so that the dataset is not copied with the sampler
        sampler = copy.deepcopy(attributes[name], memo)
        attributes[name] = _ShuffledSampler(sampler)
    return loader_copy


class _ShuffledSampler:
    """The batches of a sampler in random order, so that they do not follow those of the running pass."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        try:
            len(self._sampler)
        except TypeError:  # it may be endless
            endless: Iterator[Any] = iter(self._sampler)
            return endless
        batches = list(self._sampler)
        random.Random().shuffle(batches)
        return iter(batches)
