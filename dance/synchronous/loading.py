"""Reads chosen examples with a script's DataLoader, in an order that depends on a seed alone."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

_LOADER_OPTIONS = (
    "collate_fn",
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)


def unwrap_loader(loader: Iterable[Any]) -> DataLoader[Any]:
    """Returns the DataLoader that Accelerate may have prepared."""
    plain_loader = getattr(loader, "base_dataloader", loader)
    if not isinstance(plain_loader, DataLoader):
        raise ValueError(
            f"attach: with members expected a torch DataLoader, got {type(loader).__name__}; in a loop of "
            "your own, run.enumerate(loader) takes any iterable"
        )
    return plain_loader


def is_stream(loader: DataLoader[Any]) -> bool:
    return isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None


@contextmanager
def seed_epoch(loader: DataLoader[Any], seed: int, epoch: int) -> Iterator[None]:
    """Tells the samplers and the dataset of an epoch, and seeds what they draw within the block."""
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    for part in (loader.batch_sampler, sampler, loader.dataset):
        if part is not None and hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
    generator = getattr(sampler, "generator", None)
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed + epoch)
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed + epoch)
        yield


def load_batches(loader: DataLoader[Any], indices: Iterable[list[Any]], seed: int) -> Iterator[Any]:
    """Returns the batches of ``indices``. New workers get their seeds from ``seed``."""
    return _load(loader, indices, torch.Generator().manual_seed(seed))


def load_later_batches(loader: DataLoader[Any], start: int) -> Iterator[Any]:
    """Returns the loader's own batches from ``start`` on, and loads no example of the earlier ones."""
    assert loader.batch_sampler is not None
    return _load(loader, islice(loader.batch_sampler, start, None), loader.generator)


def _load(
    loader: DataLoader[Any], indices: Iterable[list[Any]], generator: torch.Generator | None
) -> Iterator[Any]:
    options = {name: getattr(loader, name) for name in _LOADER_OPTIONS}
    return iter(DataLoader(loader.dataset, batch_sampler=indices, generator=generator, **options))
