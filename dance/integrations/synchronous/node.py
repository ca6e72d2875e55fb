"""`Node`: what both adapters need of a run: its steps, its data and its file in checkpoints."""

from __future__ import annotations

from abc import ABC, abstractmethod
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
from dance.lowrank.look_ahead import Length
from dance.synchronous.compression import parse_codec
from dance.synchronous.ddp.run import join_run
from dance.synchronous.loop import Quorum
from dance.synchronous.migration import convert_run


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
        if parsed.members.machine.size > 1:  # a `Schedule` would give all of them the same batches
            raise ValueError(
                f"attach: each process is a node here, but this machine has {parsed.members.machine.size} "
                "ranks; pass Members.from_env(), or call dance.attach"
            )
        if parsed.own_data not in (None, True, False):
            raise ValueError(f"attach: expected own_data to be True, False or None, got {parsed.own_data!r}")
        if parsed.equal_buffers not in (True, False):
            raise ValueError(
                f"attach: expected equal_buffers to be True or False, got {parsed.equal_buffers!r}"
            )
        return parsed


class Node(ABC):
    """This process in a run, which it joins when it is made. Its subclasses only divide the data.

    Args:
        optimizers: With or without the wrappers of Accelerate.
        slot_length: The batches of a step.
    """

    follows_world = False  # whether the collectives of a `World` know the steps of its run
    takes_models_as_one = True  # or else each model of an Accelerator has its own rounds

    def __init__(
        self, options: Options, model: nn.Module, optimizers: Sequence[Optimizer], slot_length: int
    ) -> None:
        self.run = join_run(
            model,
            [unwrap_optimizer(optimizer) for optimizer in optimizers],
            options.members,
            options.codec,
            options.look_ahead,
            Quorum(min_nodes=options.min_nodes, wait_s=options.wait_s, save=options.save),
            equal_buffers=options.equal_buffers,
            as_one=self.takes_models_as_one,
        )
        self.worker = self.run.worker
        self._number = options.members.node
        self._is_delegate = options.members.machine.is_delegate
        self._slot_length = slot_length
        self._has_ended = False

    @property
    def final_nodes(self) -> tuple[int, ...]:
        """Those that hold the trained model when the loop has ended; none if this one was left behind."""
        return self.run.nodes if self.worker.last_nodes else ()

    @property
    @abstractmethod
    def epoch(self) -> Fraction | None:
        """The passes over the data so far; None for a stream without a length."""

    @abstractmethod
    def open_data(self, loader: Iterable[Any], seed: int) -> None:
        """Call it before the first step."""

    @abstractmethod
    def begin_step(self, total: int) -> bool:
        """Begins the run's step, if that is below ``total``. If not, all nodes end with equal tensors."""

    @abstractmethod
    def read_batches(self) -> list[Any]:
        """Returns this rank's batches of the step that has begun."""

    @abstractmethod
    def end_step(self) -> None: ...

    @abstractmethod
    def go_to_epoch(self, epoch: float) -> None:
        """Continues from a checkpoint that shows only how many passes over the data it has made."""

    def save_schedule(self) -> dict[str, Any]:
        """Returns the place in the data, unless the state of the run has that."""
        return {}

    @abstractmethod
    def load_schedule(self, schedule: Mapping[str, Any]) -> None: ...

    def load(self, state: checkpoints.NodeState) -> None:
        """Continues from the file of any node. The residuals of another are not delivered twice."""
        self.run.load_state_dict(convert_run(state["run"], state["node"], self.worker.models))
        self.load_schedule(state["schedule"])

    def write_checkpoint(self, folder: str | Path) -> None:
        """Writes this node's file into the ``folder`` of a checkpoint."""
        run = self.run
        state = checkpoints.NodeState(
            node=self._number, step=run.steps_done, run=run.state_dict(), schedule=self.save_schedule()
        )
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
        figures = self.stats()
        self.run.close()
        if self._is_delegate:
            report.say(report.format_last_line(figures, sharded=False))
            report.say(f"the nodes took part in these numbers of steps: {figures['steps_by_node']}")


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    while type(optimizer).__name__ == "AcceleratedOptimizer":  # it may have been prepared several times
        optimizer = vars(optimizer)["optimizer"]
    return optimizer
