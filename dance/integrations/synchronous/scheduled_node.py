"""`ScheduledNode`: the node of `dance.integrations.attach`, which divides the data by a `Schedule`."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from fractions import Fraction
from typing import Any

from torch import nn
from torch.optim import Optimizer

from dance.integrations import report
from dance.integrations.announcements import Announcements
from dance.integrations.synchronous.node import Node, Options
from dance.integrations.synchronous.readers import Reader, make_reader
from dance.integrations.synchronous.schedule import Schedule, Source


class ScheduledNode(Node):
    """A single process. The nodes with the same dataset or stream divide its batches."""

    def __init__(
        self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer], slot_length: int
    ) -> None:
        super().__init__(options, model, optimizers, slot_length)
        self._schedule = Schedule(slot_length, self._find_source)
        self.run.register(dance_schedule=self._schedule)
        self._own_data = options.own_data
        self._announcements = Announcements(options.members, "data")
        self._reader: Reader | None = None
        self._source: Source | None = None
        self._has_read = False

    @property
    def epoch(self) -> Fraction | None:
        assert self._source is not None
        return None if self._source.length is None else self._schedule.epoch

    def open_data(self, loader: Iterable[Any], seed: int) -> None:
        """Tells the other nodes which data this one has."""
        self._reader = make_reader(loader, seed=seed, node=self._number, own_data=self._own_data)
        self._source = self._reader.describe()
        data = {
            "examples": self._reader.name_examples(),
            "source": asdict(self._source),
            "slot_length": self._slot_length,
        }
        self._announcements.announce(json.dumps(data))

    def _read_announcement(self, node: int) -> Any:
        """Returns what ``node`` has said of its data. If that is lost, it is taken for this node's."""
        return json.loads(self._announcements.read(node) or self._announcements.own_text)

    def _find_source(self, node: int) -> Source:
        return Source(**self._read_announcement(node)["source"])

    def begin_step(self, total: int) -> bool:
        return self.run.begin_step(total)

    def read_batches(self) -> list[Any]:
        assert self._reader is not None
        slot, readers = self._schedule.find_slot(self._number, self.run.nodes)
        if not self._has_read:
            self._has_read = True
            if len(readers) == 1:
                report.say(f"node {self._number} reads all of its data")
            else:
                report.say(f"nodes {sorted(readers)} divide one dataset; pass own_data=True if theirs differ")
            self._check_same_batches()
        return self._reader.read(slot, self._slot_length, stride=len(readers) * self._slot_length)

    def _check_same_batches(self) -> None:
        own_data = self._read_announcement(self._number)
        for node in self.run.nodes:
            data = self._read_announcement(node)
            if data["examples"] == own_data["examples"] and data != own_data:
                raise ValueError(
                    f"attach: nodes {self._number} and {node} have one dataset, but other batch sizes, "
                    "orders or accumulation, so they would train on equal examples. Set these alike, or "
                    "call dance.attach(trainer, members=members), which divides unequal batches"
                )

    def end_step(self) -> None:
        self.run.end_step()
        if self._reader is not None and self.worker.last_nodes:
            self._schedule.advance(self.worker.last_nodes)

    def go_to_epoch(self, epoch: float) -> None:
        if self._source is not None and self._source.length is not None:
            self._schedule.first_position = round(epoch * self._source.length)
            self._schedule.epoch = Fraction(self._schedule.first_position, self._source.length)

    def save_schedule(self) -> dict[str, Any]:
        schedule = copy.copy(self._schedule)
        schedule.load_state_dict(self._schedule.state_dict())
        if self._reader is not None and self.run.steps_done > self.run.step:
            schedule.advance(self.run.nodes)
        return schedule.state_dict()

    def load_schedule(self, schedule: Mapping[str, Any]) -> None:
        if not schedule:
            raise ValueError("attach: dance.attach has saved this checkpoint; resume it with dance.attach")
        self._schedule.load_state_dict(schedule)
        self._schedule.forget_nodes()

    def close(self) -> None:
        self._reader = None  # ends its workers
        super().close()
