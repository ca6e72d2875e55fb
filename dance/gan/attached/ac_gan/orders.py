"""Reads a site's loader ahead of its steps, and keeps each batch until its samples have arrived."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

import torch
from torch import Tensor

from dance.gan.attached.ac_gan.noise_division import LabelReporter
from dance.gan.attached.ac_gan.protocol import Call
from dance.gan.attached.ac_gan.stub.remote_generator import RemoteGenerator
from dance.gan.attached.base.loaders import BatchSource, Marker
from dance.gan.attached.base.role import Notices, Progress, Role
from dance.gan.attached.base.sampler import Sampler
from dance.gan.common import trees
from dance.gan.common.trees import split_arguments
from dance.gan.noise.labels import needs_more_labels


@dataclass(frozen=True)
class Kept[T]:
    value: T
    copies: dict[Tensor, Tensor]

    def substitute(self) -> T:
        """Returns the value with the copies in place of their originals."""
        if not self.copies:
            return self.value
        return cast(T, trees.map_tensors(lambda tensor: self.copies.get(tensor, tensor), self.value))


class Keeper:
    """Protects the batches or inputs that wait for their samples from a script that refills their memory.

    It copies the tensors of the first values, and later those whose address has recurred. It holds the values
    that it compares with, since an allocator also gives out an address again.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._recent: deque[list[Tensor]] = deque()
        self._reused_places: set[int] = set()  # among the tensors of a value
        self._num_unproven = 0
        self._depth = 0
        self._notices = Notices()

    def restart(self) -> None:
        """Expects other tensors, from another loader or function."""
        self._recent.clear()
        self._reused_places.clear()
        self._depth = 0

    def keep[T](self, value: T, depth: int) -> Kept[T]:
        """``depth`` is the number of values that may be read before this one is used."""
        tensors = []
        with suppress(ValueError):
            tensors = [tensor for tensor in trees.list_tensors(value) if _has_memory(tensor)]
        if depth > self._depth:  # a longer ring of buffers now matters too
            self._depth = depth
            self._num_unproven = depth + 1
        addresses = {tensor.data_ptr() for earlier in self._recent for tensor in earlier}
        self._reused_places.update(
            place for place, tensor in enumerate(tensors) if tensor.data_ptr() in addresses
        )
        self._recent.append(tensors)
        while len(self._recent) > depth:
            self._recent.popleft()
        self._num_unproven -= 1
        is_proven = self._num_unproven < 0
        endangered = [x for place, x in enumerate(tensors) if place in self._reused_places or not is_proven]
        return Kept(value, {tensor: tensor.clone() for tensor in endangered})

    def recall[T](self, kept: Kept[T]) -> T:
        """Returns the script's own object, unless that has changed."""
        if all(_is_unchanged(tensor, copy) for tensor, copy in kept.copies.items()):
            return kept.value
        self._notices.log_once(
            "reuse",
            f"{self._source} reuses a tensor, and runs ahead of the step. The batch and gan.inputs are "
            "copies with the right values; use those, and not the reused variable",
        )
        return kept.substitute()


def _has_memory(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not tensor.is_nested and tensor.numel() > 0


def _is_unchanged(tensor: Tensor, copy: Tensor) -> bool:
    return torch.equal(tensor, copy) or torch.equal(tensor.nan_to_num(), copy.nan_to_num())


@dataclass(frozen=True)
class Order[T]:
    batch: Kept[T]
    inputs: Kept[object]  # as the script's function has returned them
    call: Call


class OrderWriter:
    """Turns batches into orders, by the sampler of the current epoch."""

    def __init__(self, role: Role, generator: RemoteGenerator) -> None:
        self.sampler: Sampler | None = None
        """None if the steps call the generator themselves."""
        self.labels = LabelReporter(role.sectors)
        self.batches = Keeper("the loader")
        self.inputs = Keeper("the function `inputs`")
        self._role = role
        self._generator = generator

    def use_sampler(self, sampler: Sampler | None) -> None:
        self.sampler = sampler
        self.batches.restart()
        self.inputs.restart()

    def write[T](self, batch: T, lag: int) -> Order[T]:
        sampler = self.sampler
        assert sampler is not None
        self._role.note_batch_size(batch)
        inputs = sampler.make_inputs(batch)
        depth = lag + 1  # the lag may grow before this order is due
        kept_inputs = self.inputs.keep(inputs, depth)
        with sampler.autocast(), sampler.turn.enter():
            call = self._generator.make_call(split_arguments(kept_inputs.substitute()), batch)
        self.count_labels(call)
        return Order(self.batches.keep(batch, depth), kept_inputs, call)

    def count_labels(self, call: Call) -> None:
        if needs_more_labels(self._role.sectors.labels) and self._role.method.label_groups:
            self.labels.count(trees.list_tensors(call.inputs))


class Orders[T]:
    """The orders of one epoch, by step. It is the `BatchSource` of the loop.

    Without a sampler it orders nothing, and only finds the loader's end one step ahead.
    """

    def __init__(
        self, reader: BatchSource[T], writer: OrderWriter, progress: Progress, until_step: int
    ) -> None:
        self.end_step: int | None = None
        """From which this site needs no more batches, once that is known."""
        self.has_left = False
        self.read_step: int | None = None
        """In which the script has got its latest batch."""
        self._is_direct = writer.sampler is None
        self._loader_end_step = 0
        self._reader = reader
        self._writer = writer
        self._progress = progress
        self._until_step = until_step
        self._orders: dict[int, Order[T] | None] = {}

    def make_calls(self, steps: range, lag: int) -> dict[int, Call]:
        """Returns the calls of those ``steps`` in which this site trains. A repeated step keeps its batch."""
        if self.end_step is not None and self._orders.get(steps.start - 1):  # its loader has started again
            self.end_step = max(self.end_step, steps.start)
        self._orders = {step: order for step, order in self._orders.items() if step >= self._progress.step}
        calls = {}
        for step in range(max(steps.start, self._progress.step), steps.stop):
            if step not in self._orders:
                self._orders[step] = self._read_order(step, lag)
            if order := self._orders[step]:
                calls[step] = order.call
        return calls

    def _read_order(self, step: int, lag: int) -> Order[T] | None:
        if self.end_step is None and self._reader.check_done(is_at_planned_end=step >= self._until_step):
            self.end_step = step
            self._loader_end_step = step
        if self._is_direct:
            return None
        # A loader starts again only when the epoch has outlasted it, so that no batch is read in vain.
        if self.has_left or (self.end_step is not None and self._progress.step <= self._loader_end_step):
            return None
        batch = self._reader.read()
        return None if batch is Marker.NO_BATCH else self._writer.write(batch, lag)

    def postpone(self, first_step: int, steps: int) -> None:
        """Moves the orders from ``first_step`` on, since the G-Node has gone on without this site."""
        self._orders = {step + steps: order for step, order in self._orders.items() if step >= first_step}
        if self.end_step is not None:
            self.end_step = max([self.end_step, *(step + 1 for step, order in self._orders.items() if order)])

    def list_call_numbers(self) -> list[int]:
        return [order.call.number for order in self._orders.values() if order is not None]

    def leave(self) -> None:
        """Drops the batches that were read ahead, because the script has left its loop."""
        if not self.has_left:
            self.has_left = True
            self.end_step = self._progress.step
            self._orders.clear()

    def drop_all(self) -> None:
        """Forgets the orders that the G-Node will not serve, since this site was late."""
        self._orders.clear()

    def get_current(self) -> Order[T] | None:
        return self._orders.get(self._progress.step)

    def check_done(self, *, is_at_planned_end: bool) -> bool:
        """Returns False, since the G-Node has learned of the loader's end some steps earlier."""
        return False

    def read(self) -> T | Marker:
        batch: T | Marker = Marker.NO_BATCH
        if self._is_direct:
            batch = self._reader.read()
        elif order := self.get_current():
            batch = self._writer.batches.recall(order.batch)
        if batch is not Marker.NO_BATCH:
            self.read_step = self._progress.step
        return batch
