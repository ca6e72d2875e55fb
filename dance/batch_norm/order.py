"""Names the calls of a layer by their order, which is alike at all sites however their scripts are written.

The calls are counted within a *cycle*: the steps after which the script's calls recur. That is usually one
step, but under DDP every backward pass is a step, and a GAN has three. Calls that most cycles have are
*regular*. The others are counted by themselves, and so are those without a backward pass. So neither a lazy
penalty nor the samples of one site shift the regular calls.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TypedDict

from dance.batch_norm.names import MAX_REPEATS, CallName

_REMEMBERED_CYCLES = 32
_REGULAR_SHARE = 0.75  # of those


class CycleState(TypedDict):
    """The saved state of `_Cycles`. After an edit its places no longer occur, and new ones replace them."""

    histories: list[list[int]]  # a place, and its history
    regular: list[int]
    current: list[list[int]]  # a place, its index, and whether it is occasional


class OrderState(TypedDict):
    """The saved state of a `CallOrder`."""

    trained: CycleState
    passive: CycleState
    has_backward: list[list[int]]
    totals: list[list[int]]
    alternating: list[int]


class _Cycles:
    """Numbers the places of one kind."""

    def __init__(self) -> None:
        self._histories: dict[int, list[int]] = {}  # by place, a 1 for each of the last cycles that had it
        self._regular: list[int] = []
        self._current: dict[int, CallName] = {}  # the places of this cycle, in order
        self._repeats: Counter[int] = Counter()  # in this step

    def count(self, place: int) -> CallName:
        if place in self._current and place not in self._repeats:
            self._end_cycle()
        if place not in self._current:
            self._current[place] = self._number(place)
        repeat = self._repeats[place] % MAX_REPEATS
        self._repeats[place] += 1
        return replace(self._current[place], repeat=repeat)

    def _number(self, place: int) -> CallName:
        """A new place follows the latest regular one, so the calls of an edited script keep their names."""
        if place in self._regular:
            return CallName(self._regular.index(place))
        is_occasional = place in self._histories
        indices = [call.index for call in self._current.values() if call.is_occasional == is_occasional]
        return CallName(indices[-1] + 1 if indices else 0, is_occasional=is_occasional)

    def end_step(self) -> None:
        """Ends the cycle too, if it has had all regular places."""
        self._repeats.clear()
        if self._histories and self._current and all(place in self._current for place in self._regular):
            self._end_cycle()

    def _end_cycle(self) -> None:
        """Ends the cycle before the present step."""
        places = [place for place in self._current if place not in self._repeats]
        self._current = {place: call for place, call in self._current.items() if place in self._repeats}
        new_places = [place for place in places if place not in self._histories]
        if new_places:  # they replace the regular ones that are missing
            for place in set(self._regular).difference(places):
                del self._histories[place]
        for place in [*self._histories, *new_places]:
            history = self._histories.setdefault(place, [])
            history.append(int(place in places))
            del history[:-_REMEMBERED_CYCLES]
        self._update_regular(places)

    def _update_regular(self, places: list[int]) -> None:
        """Keeps the order of the regular places, and inserts further ones as ``places`` have them."""
        histories = self._histories.items()
        frequent = {place for place, history in histories if sum(history) >= _REGULAR_SHARE * len(history)}
        self._regular = [place for place in self._regular if place in frequent]
        index = 0
        for place in filter(frequent.__contains__, places):
            if place not in self._regular:
                self._regular.insert(index, place)
            index = self._regular.index(place) + 1

    def state_dict(self) -> CycleState:
        """Leaves out the calls of an unfinished step, which a resumed run makes again."""
        finished = {place: call for place, call in self._current.items() if place not in self._repeats}
        return {
            "histories": [[place, *history] for place, history in self._histories.items()],
            "regular": list(self._regular),
            "current": [[place, call.index, call.is_occasional] for place, call in finished.items()],
        }

    def load_state_dict(self, state: CycleState) -> None:
        self._histories = {place: history for place, *history in state["histories"]}
        self._regular = list(state["regular"])
        for place, index, is_occasional in state["current"]:
            self._current[place] = CallName(index, is_occasional=bool(is_occasional))


class CallOrder:
    """The calls of one layer at this site."""

    def __init__(self) -> None:
        self.alternating: set[int] = set()
        """The names of the calls that take two kinds of batches in turn."""
        self._trained = _Cycles()
        self._passive = _Cycles()
        self._has_backward: dict[int, bool] = {}  # by place, whether any of its graphs has had one
        self._graph_places: set[int] = set()  # in this step
        self._totals: Counter[int] = Counter()  # by name

    def name_call(self, place: int, *, has_graph: bool) -> CallName:
        if not has_graph or not self._has_backward.get(place, True):
            return replace(self._passive.count(place), is_passive=True)
        self._graph_places.add(place)
        call = self._trained.count(place)
        name = call.encode()
        self._totals[name] += 1
        return replace(call, is_second=name in self.alternating and self._totals[name] % 2 == 0)

    def note_backward(self, place: int) -> None:
        self._has_backward[place] = True

    def end_step(self) -> None:
        self._trained.end_step()
        self._passive.end_step()
        while self._graph_places:
            self._has_backward.setdefault(self._graph_places.pop(), False)

    def state_dict(self) -> OrderState:
        return {
            "trained": self._trained.state_dict(),
            "passive": self._passive.state_dict(),
            "has_backward": [list(entry) for entry in sorted(self._has_backward.items())],
            "totals": [list(entry) for entry in self._totals.items()],
            "alternating": sorted(self.alternating),
        }

    def load_state_dict(self, state: OrderState) -> None:
        """Loads a state into a new object."""
        self._trained.load_state_dict(state["trained"])
        self._passive.load_state_dict(state["passive"])
        self._has_backward = {place: bool(flag) for place, flag in state["has_backward"]}
        self._totals = Counter({name: int(total) for name, total in state["totals"]})
        self.alternating = set(state["alternating"])
