"""The BatchNorm layers of a site's discriminators, in the model parallel layout.

If the method gives them offsets, they see the batches of all sites through
`AllSitesNorm`. Its summaries travel with the changes and the means of `discriminator_mean`. The layout of a
summary changes from round to round, so it carries the number of its round, and only those of one round are
averaged.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from dance.batch_norm import AllSitesNorm, LayoutState, NormState
from dance.distributed.recovery import Roster, transfer
from dance.errors import PeerError
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import Choice, Method, may_use_offsets
from dance.gan.attached.sharing.blended_norms import BlendedNorms
from dance.gan.noise.sectors import Sectors

_MAX_LAYOUT_NBYTES = 1 << 28


@dataclass(frozen=True)
class NormSummary:
    """The recent statistics of one site, or their mean."""

    round: int
    values: Tensor


class SiteNorms:
    """Applies the method's rule between `start_batch` and `pause`. At other times the layers are plain."""

    def __init__(self, discriminators: ModelSet, choice: Choice, sectors: Sectors) -> None:
        self._offsets = AllSitesNorm([])
        if may_use_offsets(choice):
            self._offsets = discriminators.make_all_sites_norm(has_replicas=choice.has_replicas)
        self._offsets.set_active(False)
        self._first_layout = self._offsets.shared_state()
        self._follows_noise = choice.batch_norm == "auto"
        self._uses_offsets = False
        self._is_in_batch = False
        self._blended = BlendedNorms(discriminators, choice, sectors)

    @property
    def offsets(self) -> AllSitesNorm:
        return self._offsets

    def start_batch(self, step: int, method: Method, *, has_peers: bool) -> None:
        self._end_batch()
        self._is_in_batch = True
        is_known = step > 0 or not self._follows_noise  # the first batch shows the noise
        self._uses_offsets = method.batch_norm == "all-sites" and has_peers and is_known
        self._offsets.set_active(self._uses_offsets)
        if step == 0 or method.blending:
            self._blended.install()
        else:
            self._blended.remove()

    def _end_batch(self) -> None:
        if self._is_in_batch and self._uses_offsets:
            self._offsets.end_step()
        self._is_in_batch = False

    def pause(self) -> None:
        self._end_batch()
        self._offsets.set_active(False)
        self._blended.remove()

    def close(self) -> None:
        self.pause()
        self._offsets.remove()

    def summarize(self) -> NormSummary | None:
        return NormSummary(self._count_rounds(), self._offsets.summarize()) if self._uses_offsets else None

    def _count_rounds(self) -> int:
        return self._offsets.shared_state()["rounds"]

    def update(self, mean: NormSummary) -> None:
        """Ends a round. All sites get the same means, and skip one that has only late summaries."""
        if mean.round != self._count_rounds():
            return
        check_summary(mean, self._offsets.numel, MAIN_RANK)
        self._offsets.update(mean.values)

    def copy_layout(self, roster: Roster, donor: int, sites: Sequence[int]) -> None:
        """Gives all ``sites`` of a new group the round of ``donor``. They all call it."""
        if not self._offsets.layers or not roster.statuses:
            return
        donors = {site: donor for site in sites if site != donor}
        layout: LayoutState | None = transfer(
            roster.group.message_group, roster.nodes, donors, self._offsets.shared_state, _MAX_LAYOUT_NBYTES
        )
        if layout is not None:
            self._offsets.load_shared_state(layout)

    def reset(self) -> None:
        """Forgets all rounds, but keeps the offsets. All sites call it together."""
        self._offsets.load_shared_state(self._first_layout)

    def state_dict(self) -> NormState | None:
        return self._offsets.state_dict() if self._offsets.layers else None

    def load_state_dict(self, state: NormState | None) -> None:
        if state is not None and self._offsets.layers:
            self._offsets.load_state_dict(state)


def check_summary(summary: NormSummary, numel: int, sender: int) -> None:
    """Raises PeerError unless ``summary`` has ``numel`` values."""
    if summary.values.dtype != torch.float32 or summary.values.shape != (numel,):
        raise PeerError(f"node {sender} sent an invalid message: expected {numel} statistics of BatchNorm")


def average_summaries(summaries: Sequence[tuple[int, float, NormSummary]]) -> NormSummary | None:
    """Returns the weighted mean of the latest round's summaries. Each comes with its site and weight."""
    summaries = [entry for entry in summaries if entry[1] > 0]
    if not summaries:
        return None
    latest = max((summary for _, _, summary in summaries), key=lambda summary: summary.round)
    total = torch.zeros(latest.values.numel(), dtype=torch.float64, device="cpu")
    total_weight = 0.0
    for site, weight, summary in summaries:
        if summary.round == latest.round:
            check_summary(summary, len(total), site)
            total.add_(summary.values.cpu(), alpha=weight)
            total_weight += weight
    return NormSummary(latest.round, (total / total_weight).float())
