"""Records which ranks have taken part in which steps, for each site's share of the steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection


class Attendance:
    """The steps of each rank since `begin`, as the groups of this rank show them."""

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._nodes: Collection[int] = ()
        self._group_step = 0  # at which those nodes have formed their group
        self._earlier_steps = Counter[int]()

    def begin(self, step: int) -> None:
        """Counts from ``step`` on. Only the first call has an effect."""
        if self._first_step is None:
            self._first_step = step
            self._group_step = step
            self._earlier_steps.clear()

    def record_group(self, step: int, nodes: Collection[int]) -> None:
        """Notes that ``nodes`` continue from ``step``."""
        self._earlier_steps = self._count_steps(step)
        self._group_step = max(step, self._group_step)
        self._nodes = nodes

    def record_absence(self, step: int, node: int) -> None:
        """Notes that the others have gone on without ``node`` from ``step``."""
        self.record_group(step, [peer for peer in self._nodes if peer != node])

    def _count_steps(self, step: int) -> Counter[int]:
        return self._earlier_steps + Counter(dict.fromkeys(self._nodes, max(0, step - self._group_step)))

    def compute_shares(
        self, step: int, sites: Collection[int], counted_steps: Counter[int]
    ) -> dict[int, float]:
        """Returns for each of ``sites`` the share of the steps up to ``step`` in which it has trained.

        Without ``sites`` all ranks count as such. ``counted_steps`` take precedence, unless they are empty:
        a slow site may skip steps of its group.
        """
        if self._first_step is None or step <= self._first_step:
            return {}
        site_steps = counted_steps or self._count_steps(step)
        return {
            site: min(1.0, site_steps[site] / (step - self._first_step))
            for site in sorted(sites or site_steps)
        }
