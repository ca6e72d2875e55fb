"""`ElasticNode`: the node of `dance.attach`, which has the steps and the data of an `ElasticRun`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fractions import Fraction
from typing import Any

from dance.integrations.patching import warn
from dance.integrations.synchronous.node import Node
from dance.synchronous.ddp.reader import QueueReader


class ElasticNode(Node):
    """One rank of a machine. The machines divide the examples of one dataset, in batches of any size."""

    follows_world = True
    takes_models_as_one = False
    _reader: QueueReader | None = None

    @property
    def epoch(self) -> Fraction:
        return self.worker.division.progress

    def open_data(self, loader: Iterable[Any], seed: int) -> None:
        self._reader = QueueReader(loader, self.worker.machine, self._number, seed)

    def begin_step(self, total: int) -> bool:
        self._end_epoch_if_over()
        return self.worker.begin_step(total, self._reader)

    def read_batches(self) -> list[Any]:
        reader = self._reader
        assert reader is not None
        batches = []
        num_examples = 0
        for _ in range(self._slot_length):
            batches.append(reader.read())
            num_examples += reader.num_examples
        self.run.weight = num_examples
        return batches

    def end_step(self) -> None:
        self.worker.end_step()
        self._end_epoch_if_over()

    def _end_epoch_if_over(self) -> None:
        reader = self._reader
        division = self.worker.division
        if reader is not None and division.is_over(drops_last=reader.drops_last):
            division.go_to_epoch(division.epoch + 1)

    def go_to_epoch(self, epoch: float) -> None:
        self.worker.division.go_to_epoch(int(epoch))

    def load_schedule(self, schedule: Mapping[str, Any]) -> None:
        if schedule:
            warn("this checkpoint is of dance.integrations.attach, so its epoch begins again")
            self.go_to_epoch(float(Fraction(*schedule["epoch"])))

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self._reader = None
        super().close()
