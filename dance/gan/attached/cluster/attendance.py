"""Records which ranks have taken part in which steps, for each site's share of the steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import TypedDict


class Record(TypedDict):
    """The state of an `Attendance`, which travels as JSON."""

    first_step: int
    nodes: list[int]
    group_step: int
    earlier_steps: list[tuple[int, int]]  # each node with its count


class Attendance:
    """The steps of each rank since ``first_step``, at which the ranks of the run were last all started."""

    def __init__(self) -> None:
        self.first_step: int | None = None
        self.main_has_data = False
        """Whether rank 0 is known to be a site. It becomes one with its first loader, and then stays one."""
        self._nodes: Collection[int] = ()
        self._group_step = 0  # at which those nodes have formed their group
        self._earlier_steps = Counter[int]()

    def begin(self, step: int) -> None:
        """Counts from ``step`` on. Only the first call has an effect."""
        if self.first_step is None:
            self.first_step = step
            self._group_step = step
            self._earlier_steps.clear()

    def record_group(self, step: int, nodes: Collection[int]) -> None:
        """Notes that ``nodes`` continue from ``step``."""
        self._earlier_steps = self._count_steps(step)
        self._group_step = max(step, self._group_step)
        self._nodes = nodes

    def make_record(self) -> Record | None:
        """Returns the counts for a new group; None before `begin`."""
        if self.first_step is None:
            return None
        return Record(
            first_step=self.first_step,
            nodes=list(self._nodes),
            group_step=self._group_step,
            earlier_steps=list(self._earlier_steps.items()),
        )

    def adopt_longest(self, records: Iterable[Record | None]) -> None:
        """Continues from the record that begins earliest, since this rank may have been away."""
        record = min(filter(None, records), key=lambda record: record["first_step"], default=None)
        if record is not None:
            self.first_step = record["first_step"]
            self._nodes = record["nodes"]
            self._group_step = record["group_step"]
            self._earlier_steps = Counter(dict(record["earlier_steps"]))

    def _count_steps(self, step: int) -> Counter[int]:
        return self._earlier_steps + Counter(dict.fromkeys(self._nodes, max(0, step - self._group_step)))

    def compute_shares(
        self, step: int, sites: Collection[int], missed_steps: Counter[int]
    ) -> dict[int, float]:
        """Returns for each of ``sites`` the share of the steps up to ``step`` in which it has trained.

        Without ``sites`` all ranks count as such. A slow site has ``missed_steps`` within its group.
        """
        if self.first_step is None or step <= self.first_step:
            return {}
        site_steps = self._count_steps(step)
        return {
            site: min(1.0, max(0, site_steps[site] - missed_steps[site]) / (step - self.first_step))
            for site in sorted(sites or site_steps)
        }
