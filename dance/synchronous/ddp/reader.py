"""Load the batches that a `Division` gives one rank: `QueueReader` from a dataset, and `StreamReader`."""

from __future__ import annotations

import math
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, count, islice, tee
from typing import Any, TypeGuard

from torch.utils.data import BatchSampler, DistributedSampler

from dance.distributed.members import Machine
from dance.synchronous.ddp import places
from dance.synchronous.ddp.division import Division
from dance.synchronous.ddp.places import Cursor, Queue, Queues, Reading, Source
from dance.synchronous.loading import is_stream, load_batches, seed_epoch, unwrap_loader

_LEAST_BATCH = 2  # BatchNorm refuses a single example
_COMPARED_INDICES = 64


class SharedReader(ABC):
    """Reads this rank's part of ``loader``. Epoch 0 has the order that ``seed`` gives ``first_epoch``.

    Attributes:
        source: That of this node. Its owner may name it before the first step.
        find_source: Returns that of any node; all ranks of the machine call it together.
        sources: Those of the nodes of this step and the last.
        num_examples: Those of the last batch.
    """

    source: Source

    def __init__(
        self, loader: Iterable[Any], machine: Machine, node: int, seed: int, first_epoch: int
    ) -> None:
        self.find_source: Callable[[int], Source] = lambda _node: self.source
        self.sources: dict[int, Source] = {}
        self.num_examples = 0
        self._loader = unwrap_loader(loader)
        self._machine = machine
        self._node = node
        self._seed = seed
        self._first_epoch = first_epoch
        self._batches: Iterator[Any] = iter(())

    def begin_step(self, division: Division, nodes: Sequence[int]) -> None:
        self.sources = dict(division.sources)
        self.add_nodes(nodes)
        division.prepare({node: self.sources[node] for node in nodes})
        self._go_to(division.places[self.sources[self._node].name], self.select_sharers(nodes))

    def add_nodes(self, nodes: Iterable[int]) -> None:
        """Learns the sources of those ``nodes`` that are new."""
        self.sources |= {node: self.find_source(node) for node in nodes if node not in self.sources}

    def select_sharers(self, nodes: Iterable[int]) -> list[int]:
        """Returns those of ``nodes`` that divide the source of this one."""
        return [node for node in nodes if self.sources[node] == self.sources[self._node]]

    def close(self) -> None:
        """Ends the workers. They refer to this reader, so they would await the garbage collector."""
        self._batches = iter(())

    @property
    @abstractmethod
    def reading(self) -> Reading: ...

    @abstractmethod
    def describe_mismatch(self) -> str:
        """Returns how nodes with another signature differ, and the remedy."""

    @abstractmethod
    def read(self) -> Any: ...

    @abstractmethod
    def _go_to(self, place: Any, sharers: Sequence[int]) -> None: ...


class StreamReader(SharedReader):
    """Reads all batches, and drops those of other ranks. Each step has the accumulation of its source."""

    def __init__(
        self, loader: Iterable[Any], machine: Machine, node: int, seed: int = 0, first_epoch: int = 0
    ) -> None:
        super().__init__(loader, machine, node, seed, first_epoch)
        size = None
        with suppress(TypeError):  # the stream has no length
            size = len(self._loader)
        self.source = Source(is_stream=True, size=size)
        self.num_examples = self._loader.batch_size or 1
        self._batches = self._repeat()
        self._num_loaded = 0
        self._next_position = 0

    @property
    def reading(self) -> Reading:
        appetite = self.source.accumulation * self._machine.size
        signature = zlib.crc32(repr((appetite, self._loader.batch_size, self._loader.num_workers)).encode())
        return Reading(appetite=appetite, signature=signature)

    def describe_mismatch(self) -> str:
        return (
            "read one stream with another batch size, accumulation, or number of workers or ranks, so they "
            "would train on equal examples. Set these alike"
        )

    def _go_to(self, place: Cursor, sharers: Sequence[int]) -> None:
        turn = place.list_turns(sharers).index(self._node)
        self._next_position = place.position + turn * self.reading.appetite + self._machine.index

    def read(self) -> Any:
        num_skipped = max(self._next_position - self._num_loaded, 0)
        self._num_loaded += num_skipped + 1
        self._next_position += self._machine.size
        return next(islice(self._batches, num_skipped, None))

    def _repeat(self) -> Iterator[Any]:
        for epoch in count():
            with seed_epoch(self._loader, self._seed, self._first_epoch + epoch):
                batches = iter(self._loader)  # samplers and workers draw their seeds here
                first_batches = list(islice(batches, 1))
            if not first_batches:
                raise ValueError(
                    f"attach: the data of node {self._node} has no batch in pass {epoch + 1}; give it a "
                    "stream that can be read again, or train for fewer steps"
                )
            yield from first_batches
            yield from batches


class QueueReader(SharedReader):
    """Reads with the dataset, the order and the batch size of ``loader``.

    A position stands for an example, or for a whole batch with ``keeps_batches`` or a custom batch sampler.
    The ranks of a machine take the positions of its queue in turn.

    Attributes:
        order: The dataset's indices at each position of the present epoch.
    """

    def __init__(
        self,
        loader: Iterable[Any],
        machine: Machine,
        node: int,
        seed: int = 0,
        first_epoch: int = 0,
        *,
        keeps_batches: bool = False,
    ) -> None:
        super().__init__(loader, machine, node, seed, first_epoch)
        if is_stream(self._loader):
            raise ValueError(
                "attach: run.batches divides only a dataset with indices that is read in batches. Give each "
                "rank its own stream, and loop over run.enumerate(loader) or run.steps(total)"
            )
        sampler = self._loader.batch_sampler
        self._plain_sampler = sampler if type(sampler) is BatchSampler and not keeps_batches else None
        self._batch_size = 1 if self._plain_sampler is None else self._plain_sampler.batch_size
        drops_last = self._plain_sampler is not None and self._plain_sampler.drop_last
        self.source = Source(drops_last=drops_last, batch_size=self._batch_size)
        self.order: Sequence[Any] = ()
        self._epoch = -1
        self._num_columns = 1
        self._queue: Queue = []
        self._num_read = 0  # positions of this rank, in this step
        self._num_batches = 0
        self._expected_batches = 1  # as in the last step
        self._plan: Iterator[list[Any]] = iter(())  # the indices of the batches that the workers prepare

    @property
    def reading(self) -> Reading:
        first_indices = [str(index) for index in self.order[:_COMPARED_INDICES]]
        return Reading(
            num_read=self._num_read * self._machine.size,
            appetite=self._num_batches * self._batch_size * self._machine.size,
            epoch_size=len(self.order),
            signature=zlib.crc32(repr((len(self.order), self.source.drops_last, first_indices)).encode()),
        )

    @property
    def has_read_epoch(self) -> bool:
        """Whether this step alone has read more than a whole epoch."""
        return self._num_read > len(self.order)

    def describe_mismatch(self) -> str:
        return (
            "have other examples, or another order or drop_last. Give all the same dataset and sampler, and "
            "a custom sampler the same batch size. For a sampler or data of each rank, loop over "
            "run.enumerate(loader) or run.steps(total), or pass own_data=True to dance.integrations.attach"
        )

    def shuffle(self, epoch: int) -> None:
        """Sets the `order` of ``epoch``."""
        if epoch != self._epoch:
            self._epoch = epoch
            self.order = self._draw_order(self._first_epoch + epoch)
        if not self.order:
            raise ValueError(f"attach: the loader of node {self._node} has no batch; give it some examples")

    def _go_to(self, place: Queues, sharers: Sequence[int]) -> None:
        self.shuffle(place.epoch)
        place.open(len(self.order))
        if place.size != len(self.order):
            raise ValueError(
                f"attach: the run's epoch has {place.size} examples, but the loader of node {self._node} "
                f"has {len(self.order)}; give it the dataset with which the epoch began"
            )
        self._num_columns = place.num_columns
        self._queue = place.find_queues(sharers)[self._node]
        self._expected_batches = self._num_batches or 1
        self._num_read = 0
        self._num_batches = 0

    def read(self) -> Any:
        """Returns the next batch. Beyond the queue it repeats examples, as DistributedSampler does."""
        size = self._choose_size()
        indices = self._find_indices(self._queue, self._num_read, size)
        self._num_read += size
        self._num_batches += 1
        if next(self._plan, None) != indices:
            self._restart(indices)
        self.num_examples = len(indices)
        return next(self._batches)

    def close(self) -> None:
        self._plan = iter(())
        super().close()

    def _choose_size(self) -> int:
        """The last step of an epoch has smaller batches, but as many as the script accumulates."""
        if self.source.drops_last:
            return self._batch_size
        num_left = math.ceil(places.count(self._queue) / self._machine.size) - self._num_read
        size = math.ceil(num_left / max(1, self._expected_batches - self._num_batches))
        return min(self._batch_size, max(_LEAST_BATCH, size))

    def _restart(self, indices: list[Any]) -> None:
        """Lets new workers load ``indices``, and then the queue's further batches."""
        queue = self._queue
        starts = count(self._num_read, self._batch_size)
        later_indices = (self._find_indices(queue, start, self._batch_size) for start in starts)
        self._plan, loaded_indices = tee(later_indices)
        seed = zlib.crc32(repr((self._seed, self._epoch, indices)).encode())
        self._batches = load_batches(self._loader, chain([indices], loaded_indices), seed)

    def _find_indices(self, queue: Queue, start: int, size: int) -> list[Any]:
        """Returns the dataset's indices of ``size`` of this rank's positions in ``queue``."""
        num_ranks = self._machine.size
        _, rest = places.cut(queue, start * num_ranks)
        padding = (position % len(self.order) for position in count())
        positions = islice(chain(*rest, padding), self._machine.index, size * num_ranks, num_ranks)
        entries = [self.order[self._transpose(position)] for position in positions]
        return entries if self._plain_sampler is not None else list(chain.from_iterable(entries))

    def _transpose(self, position: int) -> int:
        """Lets equal queues take the examples in turn, so that a step has the same ones as under DDP."""
        short_length, num_long = divmod(len(self.order), self._num_columns)
        if position < num_long * (short_length + 1):
            column, row = divmod(position, short_length + 1)
        else:
            column, row = divmod(position - num_long, short_length)
        return row * self._num_columns + column

    def _draw_order(self, epoch: int) -> list[Any]:
        with seed_epoch(self._loader, self._seed, epoch):
            if self._plain_sampler is None:
                return [list(indices) for indices in self._loader.batch_sampler or ()]
            sampler: Iterable[Any] = self._plain_sampler.sampler
            if _is_distributed(sampler):
                sampler = DistributedSampler(sampler.dataset, 1, 0, sampler.shuffle, sampler.seed)
                sampler.set_epoch(epoch)
            return list(sampler)


def count_batches(loader: Iterable[Any], world_size: int) -> int:
    """Returns the batches of each rank in an epoch, if all ranks are present and read alike."""
    plain_loader = unwrap_loader(loader)
    batch_sampler = plain_loader.batch_sampler
    if type(batch_sampler) is BatchSampler:
        if _is_distributed(batch_sampler.sampler):
            return len(plain_loader)
        if batch_sampler.drop_last:
            return len(plain_loader) // world_size
    return math.ceil(len(plain_loader) / world_size)


def _is_distributed(sampler: object) -> TypeGuard[DistributedSampler[Any]]:
    return isinstance(sampler, DistributedSampler) and type(sampler).__iter__ is DistributedSampler.__iter__
