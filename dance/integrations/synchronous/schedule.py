"""`Schedule`: gives each node of a step a slot that no other has had. All nodes keep an equal copy.

Nodes may begin a step with different ideas of who is present, but agree on who took part in the last one. So
those come first, and new nodes after them. The slot of a node that is lost goes to another in the next step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from fractions import Fraction
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Source:
    """The data of a node.

    Attributes:
        name: Equal at nodes that read the same batches.
        length: The batches of an epoch, if known.
        is_stream: Whether it can only be read forwards.
    """

    name: str
    length: int | None
    is_stream: bool


@dataclass(kw_only=True)
class _Cursor:
    """The unused slots of a source: those that were ``returned``, and all from ``position``."""

    position: int
    returned: list[int] = field(default_factory=list)

    def list_slots(self, count: int, slot_length: int) -> list[int]:
        fresh_slots = range(self.position, self.position + count * slot_length, slot_length)
        return [*self.returned, *fresh_slots][:count]


class Schedule:
    """The progress of a run through its data.

    Args:
        slot_length: The batches that a node accumulates in a step.
        find_source: Returns the source of a node.

    Attributes:
        epoch: The passes over the data; with several sources over the one that takes most steps.
        first_position: Where a source begins that the run has not read yet.
    """

    def __init__(self, slot_length: int, find_source: Callable[[int], Source]) -> None:
        self.slot_length = slot_length
        self.epoch = Fraction(0)
        self.first_position = 0
        self._find_source = find_source
        self._sources: dict[int, Source] = {}  # of the nodes of the last step
        self._cursors: dict[str, _Cursor] = {}

    def find_slot(self, node: int, nodes: Sequence[int]) -> tuple[int, list[int]]:
        """Returns the slot of ``node`` in a step of ``nodes``, and the nodes that divide its source."""
        [(source, readers)] = (item for item in self._group(nodes).items() if node in item[1])
        slots = self._get_cursor(source).list_slots(len(readers), self.slot_length)
        return slots[readers.index(node)], readers

    def advance(self, nodes: Sequence[int]) -> None:
        """Ends a step in which ``nodes`` have taken part."""
        sources: dict[int, Source] = {}
        shares = []
        for source, readers in self._group(nodes).items():
            cursor = self._get_cursor(source)
            slots = cursor.list_slots(len(readers), self.slot_length)
            unused_slots = [slot for slot, reader in zip(slots, readers, strict=True) if reader not in nodes]
            self._cursors[source.name] = _Cursor(
                position=max(cursor.position, slots[-1] + self.slot_length),
                returned=[] if source.is_stream else unused_slots + cursor.returned[len(slots) :],
            )
            sources |= {reader: source for reader in readers if reader in nodes}
            num_used = len(slots) - len(unused_slots)
            if source.length and num_used:
                shares.append(Fraction(num_used * self.slot_length, source.length))
        self._sources = dict(sorted(sources.items()))
        self.epoch += min(shares, default=0)

    def forget_nodes(self) -> None:
        """Notes that the run restarts, perhaps with other nodes or data."""
        self._sources = {}

    def _group(self, nodes: Sequence[int]) -> dict[Source, list[int]]:
        """Returns the readers of each source: the nodes of the last step, and then the new ones."""
        new_sources = {node: self._find_source(node) for node in nodes if node not in self._sources}
        readers: dict[Source, list[int]] = {}
        for node, source in (self._sources | new_sources).items():
            readers.setdefault(source, []).append(node)
        return readers

    def _get_cursor(self, source: Source) -> _Cursor:
        return self._cursors.get(source.name, _Cursor(position=self.first_position))

    def state_dict(self) -> dict[str, Any]:
        return {
            "epoch": list(self.epoch.as_integer_ratio()),
            "first_position": self.first_position,
            "sources": {node: asdict(source) for node, source in self._sources.items()},
            "cursors": {name: asdict(cursor) for name, cursor in self._cursors.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.epoch = Fraction(*state["epoch"])
        self.first_position = state["first_position"]
        self._sources = {node: Source(**source) for node, source in state["sources"].items()}
        self._cursors = {name: _Cursor(**cursor) for name, cursor in state["cursors"].items()}
