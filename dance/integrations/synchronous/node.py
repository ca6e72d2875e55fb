"""`Node`: what both adapters need of a run: its steps, its data and its file in checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from fractions import Fraction
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from dance.base.spelling import choose_min_nodes
from dance.codecs import Like
from dance.distributed.members import Members
from dance.integrations import report
from dance.integrations.synchronous import checkpoints
from dance.integrations.synchronous.reading import make_reader
from dance.lowrank.look_ahead import Length
from dance.synchronous.compression import parse_codec
from dance.synchronous.ddp.reader import SharedReader
from dance.synchronous.ddp.run import join_run
from dance.synchronous.loop import Quorum
from dance.synchronous.migration import convert_run, weighs_nodes_equally


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of `attach`: ``own_data``, ``equal_buffers``, and those of `dance.synchronous.attach`."""

    members: Members
    codec: Like = "lowrank"
    look_ahead: Length | None = None
    min_nodes: int = 1
    wait_s: float = 600.0
    save: Callable[[int], object] | None = None
    own_data: bool | None = None
    equal_buffers: bool = True

    @classmethod
    def parse(cls, codec: Like | None, options: Mapping[str, Any]) -> Options:
        """Raises ValueError for what can be judged without a model."""
        options = dict(options)
        options["min_nodes"] = choose_min_nodes(
            options.get("min_nodes"), "min_ranks", options.pop("min_ranks", 1)
        )
        valid_names = [field.name for field in fields(cls)]
        for name in options:
            if name not in valid_names:
                raise ValueError(
                    f"attach: unknown option {name!r}; with members and without every there are "
                    f"{', '.join(valid_names)}"
                )
        parsed = cls(codec="lowrank" if codec is None else codec, **options)
        parse_codec(parsed.codec)
        if not isinstance(parsed.members, Members):
            raise ValueError(f"attach: expected members such as Members.from_env(), got {parsed.members!r}")
        if parsed.own_data not in (None, True, False):
            raise ValueError(f"attach: expected own_data to be True, False or None, got {parsed.own_data!r}")
        if parsed.equal_buffers not in (True, False):
            raise ValueError(
                f"attach: expected equal_buffers to be True or False, got {parsed.equal_buffers!r}"
            )
        return parsed


class Node:
    """This process in a run, which it joins when it is made.

    Args:
        optimizers: With or without the wrappers of Accelerate.
        accumulation: The batches of a step.
    """

    def __init__(
        self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer], accumulation: int
    ) -> None:
        self.run = join_run(
            model,
            [unwrap_optimizer(optimizer) for optimizer in optimizers],
            options.members,
            options.codec,
            options.look_ahead,
            Quorum(min_nodes=options.min_nodes, wait_s=options.wait_s, save=options.save),
            equal_buffers=options.equal_buffers,
        )
        self.worker = self.run.worker
        self._number = options.members.node
        self._is_delegate = options.members.machine.is_delegate
        self._accumulation = accumulation
        self._own_data = options.own_data
        self._reader: SharedReader | None = None
        self._has_read = False
        self._has_ended = False

    @property
    def final_nodes(self) -> tuple[int, ...]:
        """Those that hold the trained model when the loop has ended; none if this one was left behind."""
        return self.run.nodes if self.worker.last_nodes else ()

    @property
    def epoch(self) -> Fraction | None:
        """The passes over the data so far; None for a stream without a length."""
        has_length = self._reader is None or self._reader.source.size is not None
        return self.worker.division.progress if has_length else None

    def open_data(self, loader: Iterable[Any], seed: int) -> None:
        """Call it before the first step."""
        self._reader = make_reader(
            loader, self.run.members, seed=seed, accumulation=self._accumulation, own_data=self._own_data
        )

    def begin_step(self, total: int) -> bool:
        """Begins the run's step, if that is below ``total``. If not, all nodes end with equal tensors."""
        return self.worker.begin_step(total, self._reader)

    def read_batches(self) -> list[Any]:
        """Returns this rank's batches of the step that has begun."""
        reader = self._reader
        assert reader is not None
        if not self._has_read and self._is_delegate:
            self._announce_sharers(reader.select_sharers(self.run.nodes))
        self._has_read = True
        batches = []
        num_examples = 0
        for _ in range(self._accumulation):
            batches.append(reader.read())
            num_examples += reader.num_examples
        self.run.weight = 1 if weighs_nodes_equally(self.worker.division.former) else num_examples
        return batches

    def _announce_sharers(self, nodes: Sequence[int]) -> None:
        if len(nodes) == 1:
            report.say(f"node {self._number} reads all of its data")
        else:
            report.say(f"nodes {sorted(nodes)} divide one dataset; pass own_data=True if theirs differ")

    def go_to_epoch(self, epoch: float) -> None:
        """Continues from a checkpoint that shows only how many passes over the data it has made."""
        self.worker.division.former = {"first_epoch": epoch}

    def load(self, state: checkpoints.NodeState) -> None:
        """Continues from the file of any node. The residuals of another are not delivered twice."""
        self.run.load_state_dict(convert_run(state["run"], state["node"], self.worker.models))
        self.worker.division.forget_nodes()
        if schedule := state.get("schedule"):
            self.worker.division.former = schedule

    def write_checkpoint(self, folder: str | Path) -> None:
        """Writes this node's file into the ``folder`` of a checkpoint."""
        run = self.run
        state = checkpoints.NodeState(node=self._number, step=run.steps_done, run=run.state_dict())
        checkpoints.write(folder, state)

    def record_checkpoint(self) -> None:
        """Makes a restart wait for the checkpoint that this node has just completed."""
        self.run.members.record_checkpoint(self.run.steps_done)

    def stats(self) -> dict[str, Any]:
        figures = self.run.stats()
        if self._is_delegate:
            figures["ddp_bytes"] = figures["raw_bytes"]
        figures["ranks"] = len(self.worker.last_nodes or self.run.nodes)
        return figures

    def make_log_entries(self, *, texts: bool) -> dict[str, object]:
        """Returns the entries for a trainer's log; only the numbers unless it takes ``texts``."""
        figures = self.stats()
        entries = report.make_log_entries(figures, texts=texts)
        entries["dance/ranks"] = figures["ranks"]
        if texts:
            entries["dance/nodes"] = ", ".join(map(str, self.worker.last_nodes or self.run.nodes))
        return entries

    def close(self) -> None:
        """Shows the last line, and leaves the run."""
        if self._has_ended:
            return
        self._has_ended = True
        if self._reader is not None:
            self._reader.close()
        figures = self.stats()
        self.run.close()
        if self._is_delegate:
            report.say(report.format_last_line(figures, sharded=False))
            report.say(f"the nodes took part in these numbers of steps: {figures['steps_by_node']}")


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    while type(optimizer).__name__ == "AcceleratedOptimizer":  # it may have been prepared several times
        optimizer = vars(optimizer)["optimizer"]
    return optimizer
