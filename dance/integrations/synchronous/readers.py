"""Readers return the batches of a slot. Their order depends on a seed alone, not on what was read before."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import count, islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from dance.integrations.fingerprints import INCOMPARABLE_STREAMS, take_fingerprint
from dance.integrations.synchronous.schedule import Source
from dance.synchronous.loading import is_stream, load_batches, seed_epoch, unwrap_loader

_EPOCHS_PER_NODE = 1 << 20  # nodes with data of their own shuffle as in epochs that are so far apart


def make_reader(loader: Iterable[Any], *, seed: int, node: int, own_data: bool | None) -> Reader:
    """Returns the reader of a DataLoader, which Accelerate may have prepared."""
    plain_loader = unwrap_loader(loader)
    reader_class = _StreamReader if is_stream(plain_loader) else _IndexReader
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

    def name_examples(self) -> str:
        """Returns a text that is equal at the nodes with one dataset, however they batch it."""
        return self._make_name()

    def _make_name(self, *traits: object) -> str:
        if self._own_data:
            return f"node {self._node}"
        digest = take_fingerprint(self._loader.dataset)["digest"] if self._own_data is None else None
        if digest is None and self._own_data is None and isinstance(self._loader.dataset, IterableDataset):
            raise ValueError(f"attach: {INCOMPARABLE_STREAMS}")
        return hashlib.sha256(repr((digest, traits)).encode()).hexdigest()[:16]

    def _seed_epoch(self, epoch: int) -> AbstractContextManager[None]:
        if self._own_data:
            epoch += _EPOCHS_PER_NODE * self._node
        return seed_epoch(self._loader, self._seed, epoch)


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
            seed = self._seed + _EPOCHS_PER_NODE * self._node + slot  # differs between nodes and starts
            self._batches = load_batches(self._loader, map(self._find_indices, positions), seed)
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
        with self._seed_epoch(epoch):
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
            with self._seed_epoch(epoch):  # samplers and workers draw their seeds here
                batches = iter(self._loader)
                first_batches = list(islice(batches, 1))
            if not first_batches:
                raise ValueError(
                    f"attach: the data of node {self._node} has no batch in pass {epoch + 1}; give it a "
                    "stream that can be read again, or train for fewer steps"
                )
            yield from first_batches
            yield from batches
