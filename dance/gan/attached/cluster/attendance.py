"""Records which ranks have taken part in which steps, for each site's share of the steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Attendance:
    """The steps of each rank since ``first_step``, at which all were last started. It travels as JSON."""

    first_step: int | None = None
    nodes: Collection[int] = ()
    group_step: int = 0  # at which those nodes have formed their group
    earlier_steps: list[tuple[int, int]] = field(default_factory=list)  # each node with its count
    main_has_data: bool = False  # as far as known; rank 0 becomes a site with its first loader, and stays one

    def begin(self, step: int) -> None:
        """Counts from ``step`` on. Only the first call has an effect."""
        if self.first_step is None:
            self.first_step = step
            self.group_step = step
            self.earlier_steps = []

    def record_group(self, step: int, nodes: Collection[int]) -> None:
        """Notes that ``nodes`` continue from ``step``."""
        self.earlier_steps = list(self._count_steps(step).items())
        self.group_step = max(step, self.group_step)
        self.nodes = nodes

    def adopt_longest(self, records: Iterable[dict[str, Any]]) -> None:
        """Continues from the record that begins earliest, since this rank may have been away."""
        if begun := [record for record in records if record["first_step"] is not None]:
            longest = min(begun, key=lambda record: record["first_step"])
            vars(self).update(longest, main_has_data=self.main_has_data)

    def _count_steps(self, step: int) -> Counter[int]:
        group_steps = dict.fromkeys(self.nodes, max(0, step - self.group_step))
        return Counter(dict(self.earlier_steps)) + Counter(group_steps)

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
