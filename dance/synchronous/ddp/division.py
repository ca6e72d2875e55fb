"""`Division`: the place of a run in the data of all nodes. All ranks keep an equal copy.

Nodes may begin a step with different ideas of who is present, but agree on who took part in the last one. So
a new node never changes what the others read in its first step.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from fractions import Fraction
from typing import Any, TypedDict

from dance.synchronous.ddp.places import Cursor, Queues, Reading, Source
from dance.synchronous.migration import convert_division, convert_place

_NOBODY = -1  # holds the epoch of a source that new nodes bring, who do not know each other


class DivisionState(TypedDict):
    epoch: int
    index: int
    ending_stage: int | None
    progress: list[int]
    sources: dict[int, dict[str, Any]]
    places: dict[str, dict[str, Any]]
    former: dict[str, Any]


class Division:
    """The nodes with the same source divide it. One that no present node reads keeps its place.

    Attributes:
        epoch: That of the script's loop.
        index: The batch with which the next step begins, if each rank reads its own loader.
        ending_stage: The ``stop`` of the loop over epochs that the nodes are leaving, if any.
        progress: The passes over the data; with several sources over the one that takes most steps.
        sources: Of the nodes of the last step; none when the run starts.
        places: By the name of their source.
        former: What a checkpoint without ``places`` shows of them, for `convert_place`.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.index = 0
        self.ending_stage: int | None = None
        self.progress = Fraction(0)
        self.sources: dict[int, Source] = {}
        self.places: dict[str, Queues | Cursor] = {}
        self.former: dict[str, Any] = {}

    def is_over(self, source: Source) -> bool:
        """Returns whether the open epoch of ``source`` has too few examples for another step."""
        place = self.places.get(source.name)
        return isinstance(place, Queues) and place.is_over(source)

    def go_to_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.index = 0
        self.sources = {}  # the script may change its loader
        for place in self.places.values():
            if isinstance(place, Queues):
                place.go_to_epoch(epoch)

    def forget_nodes(self) -> None:
        """Notes that the run restarts, perhaps with other nodes or data."""
        self.sources = {}
        for place in self.places.values():
            if isinstance(place, Cursor):
                place.readers = []

    def prepare(self, sources: Mapping[int, Source]) -> None:
        """Gives the ``sources`` of a step's nodes a place from which they can be read."""
        groups = _group(sources)
        new_sources = [source for source in groups if source.name not in self.places]
        for source in new_sources:
            nodes = [_NOBODY] if self.sources else groups[source]
            place = Cursor() if source.is_stream else Queues(self.epoch, nodes)
            if former_state := convert_place(self.former, source, nodes):
                place.load_state_dict(former_state)
            self.places[source.name] = place
        if new_sources and not self.sources:
            passes = [self.places[source.name].count_passes(source) for source in groups if source.size]
            self.progress = min(passes, default=Fraction(0))
        for source in groups:
            place = self.places[source.name]
            if isinstance(place, Queues) and place.is_over(source):
                place.go_to_epoch(place.epoch + 1)

    def advance(self, sources: Mapping[int, Source], readings: Mapping[int, Reading]) -> None:
        """Ends a step in which nodes have made ``readings`` from their ``sources``."""
        self.prepare(sources)
        shares = []
        for source, nodes in _group(sources).items():
            place = self.places[source.name]
            earlier_passes = place.count_passes(source)
            place.advance({node: readings[node] for node in nodes})
            shares.append(place.count_passes(source) - earlier_passes)
        self.sources = dict(sources)
        self.progress += min(filter(None, shares), default=0)

    def state_dict(self) -> DivisionState:
        return DivisionState(
            epoch=self.epoch,
            index=self.index,
            ending_stage=self.ending_stage,
            progress=list(self.progress.as_integer_ratio()),
            sources={node: asdict(source) for node, source in self.sources.items()},
            places={name: place.state_dict() for name, place in self.places.items()},
            former=self.former,
        )

    def load_state_dict(self, state: DivisionState) -> None:
        state = convert_division(state)
        self.epoch = state["epoch"]
        self.index = state["index"]
        self.ending_stage = state["ending_stage"]
        self.progress = Fraction(*state["progress"])
        self.sources = {node: Source(**source) for node, source in state["sources"].items()}
        self.former = state["former"]
        self.places = {}
        for name, place_state in state["places"].items():
            self.places[name] = Queues() if "queues" in place_state else Cursor()
            self.places[name].load_state_dict(place_state)


def _group(sources: Mapping[int, Source]) -> dict[Source, list[int]]:
    """Returns the nodes of each source, as the first of them describes it."""
    groups: dict[Source, list[int]] = {}
    for node in sorted(sources):
        groups.setdefault(sources[node], []).append(node)
    return groups
