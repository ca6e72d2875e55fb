"""Readers return the batches of a slot. Their order depends on a seed alone, not on what was read before."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count, islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from dance.integrations.fingerprints import take_fingerprint
from dance.integrations.synchronous.schedule import Source

_EPOCHS_PER_NODE = 1 << 20  # nodes with data of their own shuffle as in epochs that are so far apart
_LOADER_OPTIONS = (
    "collate_fn",
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)


def make_reader(loader: Iterable[Any], *, seed: int, node: int, own_data: bool | None) -> Reader:
    """Returns the reader of a DataLoader, which Accelerate may have prepared."""
    plain_loader = getattr(loader, "base_dataloader", loader)
    if not isinstance(plain_loader, DataLoader):
        raise ValueError(f"attach: with members expected a torch DataLoader, got {type(loader).__name__}")
    is_stream = isinstance(plain_loader.dataset, IterableDataset) or plain_loader.batch_sampler is None
    reader_class = _StreamReader if is_stream else _IndexReader
    return reader_class(plain_loader, seed=seed, node=node, own_data=own_data)


class Reader:
    """The interface of both kinds of readers."""

    def __init__(self, loader: DataLoader[Any], *, seed: int, node: int, own_data: bool | None) -> None:
        self._loader = loader
        self._seed = seed
        self._node = node
        self._own_data = own_data

    def describe(self) -> Source:
        """Returns the source, whose name is a hash of a few examples unless ``own_data`` decides."""
        raise NotImplementedError

    def read(self, slot: int, length: int, stride: int) -> list[Any]:
        """Returns ``length`` batches from position ``slot``. The next slot is probably ``stride`` later."""
        raise NotImplementedError

    def _make_name(self, *traits: object) -> str:
        if self._own_data:
            return f"node {self._node}"
        digest = take_fingerprint(self._loader.dataset)["digest"] if self._own_data is None else None
        return hashlib.sha256(repr((digest, traits)).encode()).hexdigest()[:16]

    def _set_epoch(self, epoch: int) -> int:
        """Tells the samplers and the dataset of an epoch, and returns the seed of its order."""
        if self._own_data:
            epoch += _EPOCHS_PER_NODE * self._node
        loader = self._loader
        sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        for part in (loader.batch_sampler, sampler, loader.dataset):
            if part is not None and hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        generator = getattr(sampler, "generator", None)
        if isinstance(generator, torch.Generator):
            generator.manual_seed(self._seed + epoch)
        return self._seed + epoch


class _IndexReader(Reader):
    """Loads only this node's examples. Its workers start anew when a node leaves or joins."""

    def __init__(self, loader: DataLoader[Any], *, seed: int, node: int, own_data: bool | None) -> None:
        super().__init__(loader, seed=seed, node=node, own_data=own_data)
        self._epoch = 0
        self._indices = self._shuffle(0)  # of the batches of that epoch
        self._length = len(self._indices)
        if not self._length:
            raise ValueError(f"attach: node {node} has no batch; give every node some examples")
        self._batches: Iterator[Any] = iter(())
        self._expected_read: tuple[int, int] | None = None

    def describe(self) -> Source:
        name = self._make_name(self._length, self._find_indices(0), self._find_indices(self._length - 1))
        return Source(name=name, length=self._length, is_stream=False)

    def read(self, slot: int, length: int, stride: int) -> list[Any]:
        if (slot, stride) != self._expected_read:
            positions = (first + offset for first in count(slot, stride) for offset in range(length))
            options = {name: getattr(self._loader, name) for name in _LOADER_OPTIONS}
            # Workers get seeds that differ between nodes and starts, and the script's generator is untouched.
            generator = torch.Generator().manual_seed(self._seed + _EPOCHS_PER_NODE * self._node + slot)
            indices = map(self._find_indices, positions)
            loader = DataLoader(self._loader.dataset, batch_sampler=indices, generator=generator, **options)
            self._batches = iter(loader)
        self._expected_read = (slot + stride, stride)
        return list(islice(self._batches, length))

    def _find_indices(self, position: int) -> list[Any]:
        epoch, index = divmod(position, self._length)
        if epoch != self._epoch:
            self._epoch = epoch
            self._indices = self._shuffle(epoch)
        return self._indices[index % len(self._indices)]

    def _shuffle(self, epoch: int) -> list[list[Any]]:
        assert self._loader.batch_sampler is not None
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self._set_epoch(epoch))
            return [list(indices) for indices in self._loader.batch_sampler]


class _StreamReader(Reader):
    """Reads all batches, and drops those of other nodes."""

    def __init__(self, loader: DataLoader[Any], *, seed: int, node: int, own_data: bool | None) -> None:
        super().__init__(loader, seed=seed, node=node, own_data=own_data)
        self._batches = self._repeat()
        self._position = 0

    def describe(self) -> Source:
        length = None
        with suppress(TypeError):  # the stream has no length
            length = len(self._loader)
        name = self._make_name(length, self._loader.batch_size, self._loader.num_workers)
        return Source(name=name, length=length, is_stream=True)

    def read(self, slot: int, length: int, stride: int) -> list[Any]:
        num_skipped = max(slot - self._position, 0)
        self._position += num_skipped + length
        return list(islice(self._batches, num_skipped, num_skipped + length))

    def _repeat(self) -> Iterator[Any]:
        for epoch in count():
            with torch.random.fork_rng(devices=[]):  # samplers and workers draw their seeds here
                torch.default_generator.manual_seed(self._set_epoch(epoch))
                batches = iter(self._loader)
                first_batches = list(islice(batches, 1))
            if not first_batches:
                raise ValueError(
                    f"attach: the data of node {self._node} has no batch in pass {epoch + 1}; give it a "
                    "stream that can be read again, or train for fewer steps"
                )
            yield from first_batches
            yield from batches
