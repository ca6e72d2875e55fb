"""`ScheduledNode`: the node of `dance.integrations.attach`, which divides the data by a `Schedule`."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from fractions import Fraction
from typing import Any

from torch import nn
from torch.optim import Optimizer

from dance.integrations import report
from dance.integrations.synchronous import checkpoints
from dance.integrations.synchronous.node import Node, Options
from dance.integrations.synchronous.readers import Reader, make_reader
from dance.integrations.synchronous.schedule import Schedule, Source
from dance.synchronous import ElasticRun
from dance.synchronous.attachment import make_run
from dance.synchronous.loop import Quorum
from dance.synchronous.migration import convert_node


class ScheduledNode(Node):
    """It sends nothing before the first step."""

    def __init__(
        self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer], slot_length: int
    ) -> None:
        super().__init__(options, model, optimizers, slot_length)
        self._schedule = Schedule(slot_length, self._find_source)
        self.run.register(dance_schedule=self._schedule)
        self._source: Source | None = None
        self._own_data = options.own_data
        self._sources: dict[int, Source] = {}  # as last announced
        self._fresh_nodes: set[int] = set()  # whose announcements were read in this step
        self._reader: Reader | None = None
        self._batching = ""
        self._has_read = False

    def _make_run(self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer]) -> ElasticRun:
        quorum = Quorum(min_nodes=options.min_nodes, wait_s=options.wait_s, save=options.save)
        settings = (options.members, options.codec, options.look_ahead, quorum)
        return make_run(model, optimizers, *settings, equal_buffers=options.equal_buffers)

    @property
    def epoch(self) -> Fraction | None:
        assert self._source is not None
        return None if self._source.length is None else self._schedule.epoch

    def open_data(self, loader: Iterable[Any], seed: int) -> None:
        """Tells the other nodes which data this one has."""
        self._reader = make_reader(loader, seed=seed, node=self._number, own_data=self._own_data)
        self._source = self._reader.describe()
        self._batching = json.dumps(
            [self._reader.name_examples(), self._source.name, self._schedule.slot_length]
        )
        notes = self.run.members.notes()
        notes.set(_make_source_key(self._number), json.dumps(asdict(self._source)))
        notes.set(_make_batching_key(self._number), self._batching)

    def _find_source(self, node: int) -> Source:
        """Returns what ``node`` has announced. If that is unknown and lost, it is taken for this node's."""
        assert self._source is not None
        if node != self._number and node not in self._fresh_nodes:
            self._fresh_nodes.add(node)
            with suppress(RuntimeError):  # the store is gone
                text = self.run.members.notes().get(_make_source_key(node))
                if text is not None:
                    self._sources[node] = Source(**json.loads(text))
        return self._sources.get(node, self._source)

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
        length = self._schedule.slot_length
        return self._reader.read(slot, length, stride=len(readers) * length)

    def _check_same_batches(self) -> None:
        examples, *batching = json.loads(self._batching)
        with suppress(RuntimeError):  # the store is gone
            notes = self.run.members.notes()
            for node in self.run.nodes:
                peer_examples, *peer_batching = json.loads(
                    notes.get(_make_batching_key(node)) or self._batching
                )
                if peer_examples == examples and peer_batching != batching:
                    raise ValueError(
                        f"attach: nodes {self._number} and {node} have one dataset, but other batch sizes, "
                        "orders or accumulation, so they would train on equal examples. Set these alike, or "
                        "call dance.attach(trainer, members=members), which divides unequal batches"
                    )

    def end_step(self) -> None:
        self.run.end_step()
        if self._reader is not None and self.worker.last_nodes:
            self._schedule.advance(self.worker.last_nodes)
        self._fresh_nodes.clear()

    def go_to(self, step: int, epoch: float | None = None) -> None:
        self.run.step = step
        if epoch is not None and self._source is not None and self._source.length is not None:
            self._schedule.first_position = round(epoch * self._source.length)
            self._schedule.epoch = Fraction(self._schedule.first_position, self._source.length)

    def describe_state(self) -> checkpoints.NodeState:
        run = self.run
        schedule = copy.copy(self._schedule)
        schedule.load_state_dict(self._schedule.state_dict())
        if self._reader is not None and run.steps_done > run.step:
            schedule.advance(run.nodes)
        return checkpoints.NodeState(
            node=self._number, step=run.steps_done, run=run.state_dict(), schedule=schedule.state_dict()
        )

    def load(self, state: checkpoints.NodeState) -> None:
        if not state["schedule"]:
            raise ValueError("attach: dance.attach has saved this checkpoint; resume it with dance.attach")
        [saved] = state["run"]["state"]
        self.run.load_state_dict({**state["run"], "state": (convert_node(saved, state["node"]),)})
        self._schedule.load_state_dict(state["schedule"])
        self._schedule.forget_nodes()

    def close(self) -> None:
        self._reader = None  # ends its workers
        super().close()


def _make_source_key(node: int) -> str:
    return f"source/{node}"


def _make_batching_key(node: int) -> str:
    return f"batching/{node}"
