"""`ElasticNode`: the node of `dance.attach`, which has the steps and the data of an `ElasticRun`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fractions import Fraction
from typing import Any

from torch import nn
from torch.optim import Optimizer

from dance.integrations.patching import warn
from dance.integrations.synchronous import checkpoints
from dance.integrations.synchronous.node import Node, Options
from dance.synchronous import ElasticRun
from dance.synchronous.ddp.reader import QueueReader
from dance.synchronous.ddp.run import make_worker


class ElasticNode(Node):
    """One rank of a machine. It joins the run when it is made."""

    follows_world = True
    _reader: QueueReader | None = None

    def _make_run(self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer]) -> ElasticRun:
        look_ahead = "auto" if options.look_ahead is None else options.look_ahead
        return ElasticRun(make_worker(model, optimizers, options.members, options.codec, look_ahead))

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

    def go_to(self, step: int, epoch: float | None = None) -> None:
        self.worker.state.step = step
        if epoch is not None:
            self.worker.division.go_to_epoch(int(epoch))

    def describe_state(self) -> checkpoints.NodeState:
        return checkpoints.NodeState(
            node=self._number, step=self.run.steps_done, run=self.run.state_dict(), schedule={}
        )

    def load(self, state: checkpoints.NodeState) -> None:
        if not state["schedule"]:
            self.run.load_state_dict(state["run"])
            return
        warn(
            "this checkpoint is of dance.integrations.attach, so its epoch begins again, with zero residuals"
        )
        self.go_to(state["step"], float(Fraction(*state["schedule"]["epoch"])))

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self._reader = None
        super().close()
