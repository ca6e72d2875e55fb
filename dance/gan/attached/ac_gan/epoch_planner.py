"""Begins and ends the epochs of the model parallel layout, at the G-Node."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dance.gan.attached.ac_gan.noise_division import DivisionHub
from dance.gan.attached.ac_gan.protocol import EpochPlan, Hello
from dance.gan.attached.base.role import MAIN_RANK, EpochAndStep, Notices, Role
from dance.gan.attached.diagnostics.habits import log_catch_up, warn_about_equal_seeds


class EpochPlanner:
    """Plans the epoch for the sites' hellos, and moves the progress of ``g_node`` if they are ahead."""

    def __init__(self, g_node: Role, division: DivisionHub) -> None:
        self.loader_lengths: dict[int, int] = {}
        self.until_step: int | None = None
        """The epoch lasts at least so long; None between epochs."""
        self.ended_epochs = 0
        """That the sites have been told are over."""
        self._g_node = g_node
        self._notices = Notices()
        self._division = division

    def plan(
        self, hellos: Mapping[int, Hello], num_sites: int, late_sites: Collection[int] = ()
    ) -> EpochPlan:
        """Returns the answer to the sites that begin an epoch. The longest loader sets the length."""
        progress = self._g_node.progress
        for site, hello in hellos.items():
            self._division.weights[site] = hello.weight
            if not hello.weight and site != MAIN_RANK:
                self._notices.log_once(f"empty {site}", f"site {site} has no batches, and does not train")
            self.loader_lengths[site] = hello.loader_length
        resume_at = None
        if self.until_step is None:  # otherwise these sites join a running epoch
            points = {site: EpochAndStep(hello.epoch, hello.step) for site, hello in hellos.items()}
            resume_at = self._align_progress(points, all_sites_begin=len(hellos) == num_sites)
            if progress.epoch == 0:
                seeds = {site: hello.public_seed for site, hello in hellos.items() if hello.weight}
                warn_about_equal_seeds(seeds)
            self.until_step = progress.step + max(
                self.loader_lengths.get(site, 0) for site in (*hellos, *late_sites)
            )
        sectors = self._g_node.sectors
        sectors.set_weights(self._division.weights)
        self._division.announce()
        return EpochPlan(self.until_step, resume_at, sectors.is_halved, sectors.is_used, _admit_main(hellos))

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
            listing = ", ".join(f"rank {r} at epoch {e} and step {s}" for r, (e, s) in sorted(points.items()))
            raise ValueError(
                f"attach: the ranks are not at the same point of the run: {listing}; call gan.batches at all "
                "ranks, and load the newest state of each one, that of rank 0 too"
            )
        log_catch_up(points)
        latest_point = max(points.values())
        self._g_node.run_epoch = latest_point.epoch  # this rank skips the epochs before it
        self.ended_epochs = latest_point.epoch
        progress.step = latest_point.step
        return latest_point.epoch, latest_point.step

    def end(self) -> None:
        self.ended_epochs += 1
        self.until_step = None


def _admit_main(hellos: Mapping[int, Hello]) -> list[int] | None:
    """Returns `EpochPlan.new_sites`."""
    if MAIN_RANK not in hellos or all(hello.has_main_in_ring for hello in hellos.values()):
        return None
    return sorted(site for site, hello in hellos.items() if not hello.has_trained)
