"""Begins and ends the epochs of the model parallel layout, at the G-Node."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dance.gan.attached.base.role import MAIN_RANK, EpochAndStep, Notices, Role
from dance.gan.attached.diagnostics.advice import log_catch_up, warn_about_equal_seeds
from dance.gan.attached.g_node.turns import TurnOrder
from dance.gan.attached.protocol.noise_division import DivisionHub
from dance.gan.attached.protocol.requests import Begin, Done, EpochPlan


class EpochPlanner:
    """Answers the sites' `Begin` and `Done`, and moves the progress of ``g_node`` if they are ahead."""

    def __init__(self, g_node: Role, turns: TurnOrder, division: DivisionHub) -> None:
        self.loader_lengths: dict[int, int] = {}
        self.until_step: int | None = None
        """The epoch lasts at least so long; None between epochs."""
        self.ended_epochs = 0
        """That the sites have been told are over."""
        self._g_node = g_node
        self._turns = turns
        self._notices = Notices()
        self._division = division

    def plan(
        self,
        requests: Mapping[int, Begin],
        epochs: Mapping[int, int],
        num_sites: int,
        late_sites: Collection[int] = (),
    ) -> EpochPlan:
        """Returns the answer to the sites that begin these ``epochs``. The longest loader sets the length."""
        progress = self._g_node.progress
        for site, request in requests.items():
            self._turns.begin_epoch(site)
            if not request.has_failed:  # otherwise it keeps its sector, as a lost site does
                self._division.weights[site] = request.weight
                if not request.weight and site != MAIN_RANK:
                    self._notices.log_once(f"empty {site}", f"site {site} has no batches, and does not train")
            self.loader_lengths[site] = request.loader_length
        resume_at = None
        if self.until_step is None:  # otherwise these sites join a running epoch
            points = {site: EpochAndStep(epochs[site], request.step) for site, request in requests.items()}
            resume_at = self._align_progress(points, all_sites_begin=len(requests) == num_sites)
            if progress.epoch == 0:
                seeds = {site: request.public_seed for site, request in requests.items() if request.weight}
                warn_about_equal_seeds(seeds)
            self.until_step = progress.step + max(
                self.loader_lengths.get(site, 0) for site in (*requests, *late_sites)
            )
        sectors = self._g_node.sectors
        sectors.set_weights(self._division.weights)
        self._division.announce()
        return EpochPlan(
            self.until_step, resume_at, sectors.is_halved, sectors.is_used, _admit_main(requests)
        )

    def _align_progress(
        self, site_points: Mapping[int, EpochAndStep], *, all_sites_begin: bool
    ) -> tuple[int, int] | None:
        """Moves to the latest epoch and step of any rank and returns them, or returns None if all agree.

        Raises:
            ValueError: Some sites do not begin this epoch, or the sites have resumed but rank 0 has not.
        """
        progress = self._g_node.progress
        points = {**site_points, MAIN_RANK: EpochAndStep(progress.epoch, progress.step)}
        if all_sites_begin and len(set(points.values())) == 1:
            return None
        # An untrained generator must not take the place of a trained one.
        if not all_sites_begin or progress.step == 0:
            raise ValueError(_describe_mismatch(points))
        log_catch_up(points)
        latest_point = max(points.values())
        self._g_node.run_epoch = latest_point.epoch  # this rank skips the epochs before it
        self.ended_epochs = latest_point.epoch
        self._g_node.site_steps.update(dict.fromkeys(site_points, latest_point.step - progress.step))
        progress.step = latest_point.step
        return latest_point.epoch, latest_point.step

    def end_if_done(self, requests: Mapping[int, Done], num_sites: int) -> bool:
        """Ends the epoch if every site reports that it needs no more batches, and returns whether it has."""
        done_sites = [site for site, request in requests.items() if request.is_done]
        if len(done_sites) < num_sites:
            return False
        self.end()
        return True

    def end(self) -> None:
        self.ended_epochs += 1
        self.until_step = None


def _admit_main(requests: Mapping[int, Begin]) -> list[int] | None:
    """Returns `EpochPlan.new_sites`."""
    if MAIN_RANK not in requests or all(request.has_main_in_ring for request in requests.values()):
        return None
    return sorted(site for site, request in requests.items() if not request.has_trained)


def _describe_mismatch(points: Mapping[int, EpochAndStep]) -> str:
    """Returns the error message for ranks that cannot continue together from these ``points``."""
    listing = ", ".join(
        f"rank {rank} at epoch {epoch} and step {step}" for rank, (epoch, step) in sorted(points.items())
    )
    return (
        f"attach: the ranks are not at the same point of the run: {listing}; call gan.batches at all "
        "ranks, and load the newest state of each one, that of rank 0 too"
    )
