"""Tells the sites of the model parallel layout how they divide the noise, whenever that changes.

It changes when a site joins, and when the labels of the sites turn out to differ (`dance.gan.noise.labels`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from torch import Tensor

from dance.gan.attached.base.role import LOG
from dance.gan.noise.labels import LabelCounts, count_labels, group_sites
from dance.gan.noise.sectors import Sectors

_FIRST_REPORT_STEP = 8
_REPORT_EVERY = 64  # steps; the earlier reports are at the powers of two


@dataclass(frozen=True)
class Division:
    """What one site needs to know of the others."""

    weights: dict[int, float]  # lost sites stay, so that no sector moves
    unlike_sites: list[int] | None  # whose labels differ from this site's; None if that is unknown

    def merge_unlike_sites(self, earlier_sites: Collection[int]) -> list[int]:
        """Returns the unlike sites, with the earlier ones that were lost before the run resumed."""
        if self.unlike_sites is None:
            return list(earlier_sites)
        return self.unlike_sites + [site for site in earlier_sites if site not in self.weights]


class LabelReporter:
    """Counts the labels of one site in its ``sectors``. All sites report them in the same steps."""

    def __init__(self, sectors: Sectors) -> None:
        self._sectors = sectors
        self._last_step: int | None = None

    def count(self, inputs: Sequence[Tensor]) -> None:
        self._sectors.labels = count_labels(self._sectors.labels, inputs)

    def take_report(self, step: int) -> LabelCounts | None:
        """Returns the counts, if they are due with a call in ``step``."""
        last_step = step - 1 if self._last_step is None else self._last_step
        self._last_step = step
        is_due = _find_last_report(step) > _find_last_report(last_step)
        return self._sectors.labels if is_due and self._sectors.labels.counts else None


def _find_last_report(step: int) -> int:
    if step >= _REPORT_EVERY:
        return step - step % _REPORT_EVERY
    return 0 if step < _FIRST_REPORT_STEP else 1 << (step.bit_length() - 1)


class DivisionHub:
    """The G-Node's part. It has nothing to save, since the sites keep their counts and its last answer."""

    def __init__(self) -> None:
        self.weights: dict[int, float] = {}
        """The weights of all sites so far, of lost ones too."""
        self._labels: dict[int, LabelCounts] = {}
        self._has_new_labels = False
        self._groups: list[list[int]] = []
        self._informed_sites: set[int] = set()

    def announce(self) -> None:
        """Sends the division with the next reply to each site."""
        self._informed_sites.clear()

    def add_labels(self, site: int, labels: LabelCounts) -> None:
        self._has_new_labels = self._has_new_labels or labels != self._labels.get(site)
        self._labels[site] = labels

    def regroup(self) -> None:
        """Groups the sites by their latest labels."""
        if not self._has_new_labels:
            return
        self._has_new_labels = False
        groups = group_sites(self._labels)
        if groups == self._groups:
            return
        if len(groups) > 1 or len(self._groups) > 1:
            LOG.warning(
                "dance.gan: gan.randn divides the noise only among sites whose labels are alike, so that "
                f"each class is trained on all of it. These are the groups: {', '.join(map(str, groups))}"
            )
        self._groups = groups
        self.announce()

    def take_division(self, site: int) -> Division | None:
        """Returns the division for the next reply to ``site``, unless it knows it."""
        if site in self._informed_sites or not self.weights:
            return None
        self._informed_sites.add(site)
        unlike_sites = None
        if any(site in group for group in self._groups):
            unlike_sites = [peer for group in self._groups if site not in group for peer in group]
        return Division(dict(self.weights), unlike_sites)
