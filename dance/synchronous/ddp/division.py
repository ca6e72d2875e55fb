"""`Division`: gives each node its own examples of an epoch. All ranks keep an equal copy.

It deals in positions in the order of the epoch. Each node reads its queue from the front, as far as it
likes, and reports that in the step's round. Queues are divided anew only between steps, and only if the nodes
have changed or a queue runs short. So the unread examples of a lost node go to the others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fractions import Fraction
from itertools import chain
from typing import TypedDict

from dance.synchronous.migration import convert_division

type Queue = list[range]


class DivisionState(TypedDict):
    epoch: int
    index: int
    ending_stage: int | None
    size: int
    num_columns: int
    queues: dict[int, list[tuple[int, int]]]
    appetites: dict[int, int]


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


class Division:
    """The progress of a run through its data.

    Attributes:
        index: The batch with which the next step begins, if each rank reads its own loader.
        ending_stage: The ``stop`` of the loop over epochs that the nodes are leaving, if any.
        size: The positions of the epoch; 0 until it is open.
        num_columns: The nodes that have opened it.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.index = 0
        self.ending_stage: int | None = None
        self.size = 0
        self.num_columns = 1
        self._queues: dict[int, Queue] = {}
        self._appetites: dict[int, int] = {}  # of the nodes of the last step

    @property
    def readers(self) -> list[int]:
        return sorted(self._appetites)

    @property
    def progress(self) -> Fraction:
        """The epochs that were read so far."""
        return self.epoch + (1 - Fraction(self._count_unread(), self.size) if self.size else Fraction(0))

    def is_over(self, *, drops_last: bool) -> bool:
        """Returns whether the open epoch has too few examples for another step."""
        least = max(1, sum(self._appetites.values())) if drops_last else 1
        return self.size > 0 and self._count_unread() < least

    def go_to_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.index = 0
        self.size = 0
        self._queues = {}

    def open(self, size: int, nodes: Sequence[int]) -> None:
        """Divides an epoch among the nodes of the last step, or before the first step among ``nodes``."""
        appetites = self._appetites or dict.fromkeys(nodes, 1)
        self.size = size
        self.num_columns = len(appetites)
        self._divide([range(size)], appetites)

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

    def advance(self, read_counts: Mapping[int, int], appetites: Mapping[int, int]) -> None:
        """Ends a step in which the nodes have read so many positions of their queues."""
        queues = self.find_queues(list(read_counts))
        self._queues = {node: cut(queue, read_counts.get(node, 0))[1] for node, queue in queues.items()}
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

    def state_dict(self) -> DivisionState:
        return DivisionState(
            epoch=self.epoch,
            index=self.index,
            ending_stage=self.ending_stage,
            size=self.size,
            num_columns=self.num_columns,
            queues={
                node: [(span.start, span.stop) for span in queue] for node, queue in self._queues.items()
            },
            appetites=dict(self._appetites),
        )

    def load_state_dict(self, state: DivisionState) -> None:
        state = convert_division(state)
        self.epoch = state["epoch"]
        self.index = state["index"]
        self.ending_stage = state["ending_stage"]
        self.size = state["size"]
        self.num_columns = state["num_columns"]
        self._queues = {node: [range(*ends) for ends in queue] for node, queue in state["queues"].items()}
        self._appetites = dict(state["appetites"])
