"""`Node`: a `SynchronousRun` together with its data and its file in checkpoints. Both adapters drive one."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

import dance.synchronous
from dance.codecs import Like
from dance.distributed.members import Members
from dance.integrations import report
from dance.integrations.synchronous import checkpoints
from dance.integrations.synchronous.readers import Reader, make_reader
from dance.integrations.synchronous.schedule import Schedule, Source
from dance.lowrank.look_ahead import Length
from dance.synchronous.compression import parse_gradient_codec


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of `attach`: ``own_data``, and those of `dance.synchronous.attach`."""

    members: Members
    codec: Like = "lowrank"
    look_ahead: Length | None = None
    min_ranks: int = 1
    wait_s: float = 600.0
    save: Callable[[int], object] | None = None
    own_data: bool | None = None

    @classmethod
    def parse(cls, codec: Like | None, options: Mapping[str, Any]) -> Options:
        """Raises ValueError for what can be judged without a model."""
        valid_names = [field.name for field in fields(cls)]
        for name in options:
            if name not in valid_names:
                raise ValueError(
                    f"attach: unknown option {name!r}; with members and without every there are "
                    f"{', '.join(valid_names)}"
                )
        parsed = cls(codec="lowrank" if codec is None else codec, **options)
        parse_gradient_codec(parsed.codec)
        if not isinstance(parsed.members, Members):
            raise ValueError(f"attach: expected members such as Members.from_env(), got {parsed.members!r}")
        if parsed.own_data not in (None, True, False):
            raise ValueError(f"attach: expected own_data to be True, False or None, got {parsed.own_data!r}")
        return parsed


class Node:
    """This process in a run. It sends nothing before the first step.

    Args:
        optimizers: With or without the wrappers of Accelerate.
        slot_length: The batches of a step.
    """

    def __init__(
        self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer], slot_length: int
    ) -> None:
        self.run = dance.synchronous.attach(
            model,
            [_unwrap(optimizer) for optimizer in optimizers],
            members=options.members,
            codec=options.codec,
            look_ahead=options.look_ahead,
            min_ranks=options.min_ranks,
            wait_s=options.wait_s,
            save=options.save,
        )
        self.schedule = Schedule(slot_length, self._find_source)
        self.run.register(dance_schedule=self.schedule)
        self.source: Source | None = None
        self._number = options.members.node
        self._own_data = options.own_data
        self._sources: dict[int, Source] = {}  # as last announced
        self._fresh_nodes: set[int] = set()  # whose announcements were read in this step
        self._reader: Reader | None = None
        self._has_read = False
        self._has_ended = False

    def open_data(self, loader: Iterable[Any], seed: int) -> None:
        """Tells the other nodes which data this one has. Call it before the first step."""
        self._reader = make_reader(loader, seed=seed, node=self._number, own_data=self._own_data)
        self.source = self._reader.describe()
        self.run.members.notes().set(_make_source_key(self._number), json.dumps(asdict(self.source)))

    def _find_source(self, node: int) -> Source:
        """Returns what ``node`` has announced. If that is unknown and lost, it is taken for this node's."""
        assert self.source is not None
        if node != self._number and node not in self._fresh_nodes:
            self._fresh_nodes.add(node)
            with suppress(RuntimeError):  # the store is gone
                text = self.run.members.notes().get(_make_source_key(node))
                if text is not None:
                    self._sources[node] = Source(**json.loads(text))
        return self._sources.get(node, self.source)

    def read_batches(self) -> list[Any]:
        """Returns this node's batches of the step that has begun."""
        assert self._reader is not None
        slot, readers = self.schedule.find_slot(self._number, self.run.nodes)
        if not self._has_read:
            self._has_read = True
            if len(readers) == 1:
                report.say(f"node {self._number} reads all of its data")
            else:
                report.say(f"nodes {sorted(readers)} divide one dataset; pass own_data=True if theirs differ")
        length = self.schedule.slot_length
        return self._reader.read(slot, length, stride=len(readers) * length)

    def end_step(self) -> None:
        self.run.end_step()
        if self._reader is not None and self.run.last_nodes:
            self.schedule.advance(self.run.last_nodes)
        self._fresh_nodes.clear()

    def write_checkpoint(self, folder: str | Path) -> None:
        """Writes this node's file into the ``folder`` of a checkpoint."""
        run = self.run
        schedule = copy.copy(self.schedule)
        schedule.load_state_dict(self.schedule.state_dict())
        if self._reader is not None and run.steps_done > run.step:
            schedule.advance(run.nodes)
        state = checkpoints.NodeState(
            node=self._number, step=run.steps_done, run=run.state_dict(), schedule=schedule.state_dict()
        )
        checkpoints.write(folder, state)

    def record_checkpoint(self) -> None:
        """Makes a restart wait for the checkpoint that this node has just completed."""
        self.run.members.record_checkpoint(self.run.steps_done)

    def load(self, state: checkpoints.NodeState) -> None:
        """Continues from the file of any node. The residuals of another are not delivered twice."""
        self.run.load_state_dict(state["run"], with_residuals=state["node"] == self._number)
        self.schedule.load_state_dict(state["schedule"])
        self.schedule.forget_nodes()

    def stats(self) -> dict[str, Any]:
        figures = self.run.stats()
        figures["ddp_bytes"] = figures["raw_bytes"]
        figures["ranks"] = len(self.run.last_nodes or self.run.nodes)
        return figures

    def make_log_entries(self, *, texts: bool) -> dict[str, object]:
        """Returns the entries for a trainer's log; only the numbers unless it takes ``texts``."""
        figures = self.stats()
        entries = report.make_log_entries(figures, texts=texts)
        entries["dance/ranks"] = figures["ranks"]
        if texts:
            entries["dance/nodes"] = ", ".join(map(str, self.run.last_nodes or self.run.nodes))
        return entries

    def close(self) -> None:
        """Shows the last line, and leaves the run."""
        if self._has_ended:
            return
        self._has_ended = True
        self._reader = None  # ends its workers
        figures = self.stats()
        self.run.close()
        report.say(report.format_last_line(figures, other_nbytes=0, sharded=False))
        report.say(f"the nodes took part in these numbers of steps: {figures['steps_by_node']}")


def _make_source_key(node: int) -> str:
    return f"source/{node}"


def _unwrap(optimizer: Optimizer) -> Optimizer:
    while type(optimizer).__name__ == "AcceleratedOptimizer":  # it may have been prepared several times
        optimizer = vars(optimizer)["optimizer"]
    return optimizer
