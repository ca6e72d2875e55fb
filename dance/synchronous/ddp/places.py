"""The place in one source, which gives each of its nodes other examples: `Queues`, or a stream's `Cursor`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import chain
from typing import Any, NamedTuple

type Queue = list[range]


@dataclass(frozen=True, kw_only=True)
class Source:
    """The data of a node. Sources of one ``name`` are equal, however their nodes batch them.

    Attributes:
        size: The positions of its first epoch, if known.
        batch_size: The positions of a batch.
        accumulation: The batches of a rank's step, if that is fixed.
        former_name: Its name in the checkpoints of earlier releases.
    """

    name: str = "common"
    is_stream: bool = field(default=False, compare=False)
    drops_last: bool = field(default=False, compare=False)
    size: int | None = field(default=None, compare=False)
    batch_size: int = field(default=1, compare=False)
    accumulation: int = field(default=1, compare=False)
    former_name: str = field(default="", compare=False)


class Reading(NamedTuple):
    """What a node has read in a step. Nodes with the same ``signature`` have the same order of examples."""

    num_read: int = 0
    appetite: int = 0
    epoch_size: int = 0
    signature: int = 0


def count(queue: Queue) -> int:
    return sum(map(len, queue))


def cut(queue: Queue, length: int) -> tuple[Queue, Queue]:
    """Returns the first ``length`` positions of a queue, and the others."""
    front = []
    back = []
    for span in queue:
        front.append(span[:length])
        back.append(span[length:])
        length = max(0, length - len(span))
    return list(filter(None, front)), list(filter(None, back))


class Queues:
    """The unread positions in the order of an epoch.

    Each node reads its queue from the front, as far as it likes, and reports that in the step's round. Queues
    are divided anew only between steps, and only if the nodes have changed or a queue runs short. So the
    unread examples of a lost node go to the others.

    Attributes:
        size: The positions of the epoch; 0 until it is open.
        num_columns: The nodes that have opened it.
    """

    def __init__(self, epoch: int = 0, nodes: Sequence[int] = ()) -> None:
        self.epoch = epoch
        self.size = 0
        self.num_columns = 1
        self._queues: dict[int, Queue] = {}
        self._appetites = dict.fromkeys(nodes, 1)  # of the nodes of the last step

    @property
    def readers(self) -> list[int]:
        return sorted(self._appetites)

    def count_passes(self, source: Source) -> Fraction:
        if self.size == 0:
            return Fraction(self.epoch)
        return self.epoch + 1 - Fraction(0 if self.is_over(source) else self._count_unread(), self.size)

    def is_over(self, source: Source) -> bool:
        """Returns whether the epoch has begun, and has too few examples for another step."""
        least = max(1, sum(self._appetites.values())) if source.drops_last else 1
        return self._count_unread() < min(least, self.size)

    def go_to_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.size = 0
        self._queues = {}

    def open(self, size: int) -> None:
        """Divides the epoch among the nodes of the last step, unless it is open."""
        if self.size == 0:
            self.size = size
            self.num_columns = len(self._appetites)
            self._divide([range(size)], self._appetites)

    def find_queues(self, nodes: Sequence[int]) -> dict[int, Queue]:
        """Returns the queues in a step of ``nodes``.

        The others may not know of a new node yet, so it gets positions that they will not reach in this step.
        """
        queues = dict(self._queues)
        for node in sorted(set(nodes) - queues.keys()):
            spare_counts = {
                other: count(queue) - self._appetites.get(other, 0) for other, queue in queues.items()
            }
            giver = max(sorted(queues), key=spare_counts.__getitem__)
            num_given = max(spare_counts[giver] + 1, 0) // 2
            queues[giver], queues[node] = cut(queues[giver], count(queues[giver]) - num_given)
        return queues

    def advance(self, readings: Mapping[int, Reading]) -> None:
        """Ends a step in which the nodes have read from the fronts of their queues."""
        self.open(readings[min(readings)].epoch_size)
        self._queues = self.find_queues(list(readings))
        for node, reading in readings.items():
            _, self._queues[node] = cut(self._queues[node], reading.num_read)
        appetites = {node: reading.appetite for node, reading in readings.items()}
        self._appetites = {node: max(1, appetite) for node, appetite in appetites.items()}
        has_lost_node = self._queues.keys() != appetites.keys()
        if has_lost_node or any(count(self._queues[node]) < appetites[node] for node in appetites):
            unread = chain.from_iterable(self._queues.values())
            self._divide(sorted(unread, key=lambda span: span.start), self._appetites)

    def _count_unread(self) -> int:
        return sum(map(count, self._queues.values()))

    def _divide(self, unread: Queue, appetites: Mapping[int, int]) -> None:
        """Makes queues that last for equally many steps."""
        nodes = sorted(appetites)
        total = count(unread)
        lengths = {node: total * appetites[node] // sum(appetites.values()) for node in nodes}
        for node in nodes[: total - sum(lengths.values())]:
            lengths[node] += 1
        self._queues = {}
        for node in nodes:
            self._queues[node], unread = cut(unread, lengths[node])

    def state_dict(self) -> dict[str, Any]:
        return {
            "epoch": self.epoch,
            "size": self.size,
            "num_columns": self.num_columns,
            "queues": {
                node: [(span.start, span.stop) for span in queue] for node, queue in self._queues.items()
            },
            "appetites": dict(self._appetites),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.epoch = state["epoch"]
        self.size = state["size"]
        self.num_columns = state["num_columns"]
        self._queues = {node: [range(*ends) for ends in queue] for node, queue in state["queues"].items()}
        self._appetites = dict(state["appetites"])


class Cursor:
    """The first unread batch of a stream, counted over all passes.

    A stream can only be read forwards. So the nodes take equally many batches in turn, and those that a lost
    node has begun are skipped.

    Attributes:
        readers: The nodes of the last step.
    """

    def __init__(self) -> None:
        self.position = 0
        self.readers: list[int] = []

    def count_passes(self, source: Source) -> Fraction:
        return Fraction(self.position, source.size) if source.size else Fraction(0)

    def list_turns(self, nodes: Sequence[int]) -> list[int]:
        """Returns the nodes in the order of their batches, in a step of ``nodes``."""
        return [*self.readers, *sorted(set(nodes) - set(self.readers))]

    def advance(self, readings: Mapping[int, Reading]) -> None:
        appetite = max(reading.appetite for reading in readings.values())
        self.position += len(self.list_turns(list(readings))) * appetite
        self.readers = sorted(readings)

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position, "readers": list(self.readers)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.position = state["position"]
        self.readers = list(state["readers"])
