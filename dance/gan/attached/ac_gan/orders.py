"""Reads a site's loader ahead of its steps, and keeps each batch until its samples have arrived."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

from dance.gan.attached.ac_gan.reuse import Keeper, Kept
from dance.gan.attached.base.loaders import BatchSource, Marker
from dance.gan.attached.base.role import Progress, Role
from dance.gan.attached.base.sampler import Sampler
from dance.gan.attached.d_node.remote_generator import RemoteGenerator
from dance.gan.attached.protocol.noise_division import LabelReporter
from dance.gan.attached.protocol.requests import (
    Call,
)
from dance.gan.common import trees
from dance.gan.common.trees import find_tensors, split_arguments
from dance.gan.noise.labels import needs_more_labels

_T = TypeVar("_T")


@dataclass(frozen=True)
class Order(Generic[_T]):
    batch: Kept[_T]
    inputs: Kept[object]  # as the script's function has returned them
    call: Call


class OrderWriter:
    """Turns batches into orders, by the sampler of the current epoch."""

    def __init__(self, role: Role, generator: RemoteGenerator) -> None:
        self._sampler: Sampler | None = None
        self.labels = LabelReporter(role.sectors)
        self.batches = Keeper("the loader")
        self.inputs = Keeper("the function `inputs`")
        self._role = role
        self._generator = generator

    def use_sampler(self, sampler: Sampler | None) -> None:
        self._sampler = sampler
        self.batches.restart()
        self.inputs.restart()

    def require_sampler(self) -> Sampler:
        if self._sampler is None:
            raise ValueError(
                "attach: a pipeline must know the generator's inputs in advance; loop over "
                "gan.samples(loader, inputs=...) in place of gan.batches, or leave out pipeline"
            )
        return self._sampler

    def write(self, batch: _T, lag: int) -> Order[_T]:
        sampler = self.require_sampler()
        sectors = self._role.sectors
        tensor = next(find_tensors(batch), None)
        if tensor is not None and tensor.dim() > 0:
            sectors.shapes.batch_size = len(tensor)
        inputs = sampler.make_inputs(batch)
        depth = lag + 1  # the lag may grow before this order is due
        kept_inputs = self.inputs.keep(inputs, depth)
        with sampler.autocast(), sampler.turn.enter():
            call = self._generator.make_call(split_arguments(kept_inputs.substitute()), batch)
        if needs_more_labels(sectors.labels) and self._role.method.label_groups:
            self.labels.count(trees.list_tensors(call.inputs))
        return Order(self.batches.keep(batch, depth), kept_inputs, call)


class Orders(Generic[_T]):
    """The orders of one epoch, by step. It is the `BatchSource` of the loop."""

    def __init__(
        self, reader: BatchSource[_T], writer: OrderWriter, progress: Progress, until_step: int
    ) -> None:
        self.end_step: int | None = None
        """From which this site needs no more batches, once that is known."""
        self.has_left = False
        self._loader_end_step = 0
        self._reader = reader
        self._writer = writer
        self._progress = progress
        self._until_step = until_step
        self._orders: dict[int, Order[_T] | None] = {}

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

    def _read_order(self, step: int, lag: int) -> Order[_T] | None:
        if self.end_step is None and self._reader.check_done(is_at_planned_end=step >= self._until_step):
            self.end_step = step
            self._loader_end_step = step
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

    def get_current(self) -> Order[_T] | None:
        return self._orders.get(self._progress.step)

    def check_done(self, *, is_at_planned_end: bool) -> bool:
        """Returns False, since the G-Node has learned of the loader's end some steps earlier."""
        return False

    def read(self) -> _T | Marker:
        order = self.get_current()
        return Marker.NO_BATCH if order is None else self._writer.batches.recall(order.batch)
