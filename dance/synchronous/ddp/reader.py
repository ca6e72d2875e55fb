"""`QueueReader`: loads the batches of one rank from the queue of its node."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, islice, tee
from typing import Any, NamedTuple, TypeGuard

from torch.utils.data import BatchSampler, DistributedSampler

from dance.distributed.members import Machine
from dance.synchronous.ddp import division
from dance.synchronous.ddp.division import Division, Queue
from dance.synchronous.loading import is_stream, load_batches, seed_epoch, unwrap_loader

_LEAST_BATCH = 2  # BatchNorm refuses a single example
_COMPARED_INDICES = 64


class Reading(NamedTuple):
    """What a node has read in a step. Nodes with the same ``signature`` have the same order of examples."""

    num_read: int = 0
    appetite: int = 0
    signature: int = 0


class QueueReader:
    """Reads with the dataset, the order and the batch size of ``loader``.

    A position stands for an example, or for a whole batch of a custom batch sampler. The ranks of a machine
    take the positions of its queue in turn.

    Attributes:
        num_examples: Those of the last batch.
    """

    def __init__(self, loader: Iterable[Any], machine: Machine, node: int, seed: int = 0) -> None:
        self.num_examples = 0
        self._loader = unwrap_loader(loader)
        if is_stream(self._loader):
            raise ValueError(
                "attach: only a dataset with indices, read in batches, can be divided among changing nodes. "
                "Give each rank its own stream, and loop over run.enumerate(loader) or run.steps(total); for "
                "a trainer, call dance.integrations.attach(trainer, members=members)"
            )
        sampler = self._loader.batch_sampler
        self._plain_sampler = sampler if type(sampler) is BatchSampler else None
        self._batch_size = 1 if self._plain_sampler is None else self._plain_sampler.batch_size
        self._machine = machine
        self._node = node
        self._seed = seed
        self._epoch = -1
        self._order: Sequence[Any] = ()
        self._num_columns = 1
        self._queue: Queue = []
        self._num_read = 0  # positions of this rank, in this step
        self._num_batches = 0
        self._expected_batches = 1  # as in the last step
        self._plan: Iterator[list[Any]] = iter(())  # the indices of the batches that the workers prepare
        self._batches: Iterator[Any] = iter(())

    @property
    def drops_last(self) -> bool:
        return self._plain_sampler is not None and self._plain_sampler.drop_last

    @property
    def reading(self) -> Reading:
        first_indices = [str(index) for index in self._order[:_COMPARED_INDICES]]
        return Reading(
            num_read=self._num_read * self._machine.size,
            appetite=self._num_batches * self._batch_size * self._machine.size,
            signature=zlib.crc32(repr((len(self._order), self.drops_last, first_indices)).encode()),
        )

    @property
    def has_read_epoch(self) -> bool:
        """Whether this step alone has read more than a whole epoch."""
        return self._num_read > len(self._order)

    def describe_mismatch(self) -> str:
        return (
            "have other examples, or another order or drop_last. Give all the same dataset and sampler. For "
            "a sampler or data of each rank, loop over run.enumerate(loader) or run.steps(total), or call "
            "dance.integrations.attach(trainer, members=members)"
        )

    def begin_step(self, shared: Division, nodes: Sequence[int]) -> None:
        if shared.epoch != self._epoch:
            self._epoch = shared.epoch
            self._order = self._shuffle()
        if not self._order:
            raise ValueError(
                f"attach: the loader of node {self._node} has no batch; give it the whole dataset"
            )
        if shared.size == 0:
            shared.open(len(self._order), nodes)
        if shared.size != len(self._order):
            raise ValueError(
                f"attach: the run's epoch has {shared.size} examples, but the loader of node {self._node} "
                f"has {len(self._order)}; give it the dataset with which the epoch began"
            )
        self._num_columns = shared.num_columns
        self._queue = shared.find_queues(nodes)[self._node]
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
        """Ends the workers. Their plan refers to this reader, so they would await the garbage collector."""
        self._plan = iter(())
        self._batches = iter(())

    def _choose_size(self) -> int:
        """The last step of an epoch has smaller batches, but as many as the script accumulates."""
        if self.drops_last:
            return self._batch_size
        num_left = math.ceil(division.count(self._queue) / self._machine.size) - self._num_read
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
        _, rest = division.cut(queue, start * num_ranks)
        padding = (position % len(self._order) for position in count())
        positions = islice(chain(*rest, padding), self._machine.index, size * num_ranks, num_ranks)
        entries = [self._order[self._transpose(position)] for position in positions]
        return entries if self._plain_sampler is not None else list(chain.from_iterable(entries))

    def _transpose(self, position: int) -> int:
        """Lets equal queues take the examples in turn, so that a step has the same ones as under DDP."""
        short_length, num_long = divmod(len(self._order), self._num_columns)
        if position < num_long * (short_length + 1):
            column, row = divmod(position, short_length + 1)
        else:
            column, row = divmod(position - num_long, short_length)
        return row * self._num_columns + column

    def _shuffle(self) -> list[Any]:
        with seed_epoch(self._loader, self._seed, self._epoch):
            if self._plain_sampler is None:
                return [list(indices) for indices in self._loader.batch_sampler or ()]
            sampler: Iterable[Any] = self._plain_sampler.sampler
            if _is_distributed(sampler):
                sampler = DistributedSampler(sampler.dataset, 1, 0, sampler.shuffle, sampler.seed)
                sampler.set_epoch(self._epoch)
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
