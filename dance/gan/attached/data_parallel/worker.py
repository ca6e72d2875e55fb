"""The data parallel layout: every site trains a whole GAN, and all ranks average theirs every few steps.

A rank without data has weight 0, and only receives the result. This module decides when rounds happen;
`Averager` runs them on the shared state, a flat copy of the networks. In each round every rank also sends a
`Row` with its progress, from which all ranks draw the same conclusions, such as that the epoch is over.

With ``extra_steps`` a round runs in the background, while the site trains on batches that do not count as
steps of the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from torch import Tensor

from dance.gan.attached.base.codecs import MODEL
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.role import LOG, MAIN_RANK, EpochAndStep, Role
from dance.gan.attached.base.rules import Method, resolve_method
from dance.gan.attached.base.stats import RankStats
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.averager import Averager
from dance.gan.attached.data_parallel.background_round import BackgroundRound
from dance.gan.attached.data_parallel.conditions import ConditionWatch
from dance.gan.attached.data_parallel.local_training import LocalTraining, LocalTrainingState
from dance.gan.attached.data_parallel.round_tensors import Row, list_sites
from dance.gan.attached.diagnostics import advice
from dance.gan.attached.diagnostics.skew_meter import SkewMeter, warn_about_skew


class WorkerState(ModelState):
    """The saved state of a `Worker`."""

    shared: Mapping[str, Tensor]  # from `RoundTensors.save`
    local: Mapping[str, object]  # the state dict of `LocalSGD`
    rounds: int  # that the skew meter has counted
    training: LocalTrainingState


class Worker(Role):
    """A rank of the data parallel layout. The loop calls `begin_epoch`, and `advance` before every batch.

    A rank that returns to a fault-tolerant run skips its epochs up to ``run_epoch``, the epoch that the
    others are in, and ``is_behind_run`` until then.
    """

    def __init__(self, setup: RankSetup) -> None:
        super().__init__(setup.generators + setup.discriminators, setup.progress)
        options = setup.options
        self._generators = setup.generators
        self._discriminators = setup.discriminators
        self._steps_per_round = options.steps_per_round
        self._cluster = setup.cluster
        self._choice = options.choice
        self._averager = Averager(self.models, setup.cluster, options)
        self._shared_state = self._averager.shared_state
        self._rank = self._averager.rank
        self.norm = self._averager.norm
        if options.choice.batch_norm == "auto":
            self.norm.spare_own_statistics(setup.generators.modules)
        self._training = LocalTraining(
            setup.generators, setup.discriminators, self._shared_state.vector, self.norm, options.method
        )

        # The current epoch.
        self._has_begun_training = False
        self._weight = 0.0
        self._until_step = 0  # the epoch lasts at least up to this step
        self._is_epoch_open = False  # whether the run's epoch has begun, with or without this rank
        self._has_reported_done = False
        self._only_site: int | None = None  # if just one rank has data, its networks are copied exactly

        # The current round.
        self._site_weights: dict[int, float] = {}
        self._change_scale = 1.0  # turns the mean over the ranks into the weighted mean over the sites
        self._steps_since_round = 0
        self._last_round_step = 0

        # Extra steps.
        self._max_extra_steps = options.extra_steps  # per round
        self._total_extra_steps = 0
        self._background_round: BackgroundRound | None = None
        self._pace = 1.0

        self._conditions = ConditionWatch(setup.generators)
        self._skew_meter = SkewMeter(self._shared_state.sketches, self._rank, self._shared_state.vector)

        if self._averager.local_sgd.round > 0:  # it has taken over the state of a run in progress
            self._averager.join_pending_round()
            self._follow_run(self._shared_state.read_rows())

    @property
    def has_discriminator_offsets(self) -> bool:
        return self.norm.has_offsets(self._discriminators.modules)

    def _resolve_method(self) -> Method:
        """Returns the method of the run, which `method` adapts to a rank with ``nn.DataParallel``."""
        return resolve_method(self._choice, self.sectors, has_offsets=self.has_discriminator_offsets)

    def _follow_run(self, rows: Mapping[int, Row]) -> None:
        """Takes networks, epoch and step from a round that has no row of this rank, because it was away."""
        self.has_joined = True
        self.was_absent = True
        if self._training.drift is not None:
            self._training.drift.reset()
        self._skew_meter.stop()
        self._follow_sites(rows)
        self.sectors.set_weights(self._shared_state.read_site_weights())
        self._averager.write_to_networks()
        self._until_step = max(row.until_step for row in rows.values())
        self.run_epoch = max(row.epoch for row in rows.values())
        if self._ends_epoch(rows):
            self.run_epoch += 1
            self._is_epoch_open = False
        else:  # ranks without data repeat an opening round that had no site
            self._is_epoch_open = any(row.weight or row.is_done for row in rows.values())

    def _lacks_site(self, rows: Mapping[int, Row]) -> bool:
        """Returns whether only ranks without data have sent ``rows``, while another one is just returning."""
        return not list_sites(rows) and len(rows) < len(self._averager.nodes)

    def _ends_epoch(self, rows: Mapping[int, Row]) -> bool:
        return all(row.is_done for row in rows.values()) and not self._lacks_site(rows)

    def begin_epoch(self, length: int, weight: float) -> int | None:
        """Agrees with all ranks on the length of the epoch, given the ``length`` of this rank's loader.

        Returns:
            The step up to which the epoch lasts at least, or None if this rank skips the epoch.
        """
        if self.is_behind_run:
            return None
        self._weight = weight
        self._shared_state.untrained.begin_epoch()
        self._has_reported_done = False
        self._steps_since_round = -1  # `advance` is called once before the first batch
        if self._cluster.recovery is not None:
            self._cluster.recovery.needs_site = weight == 0
        while not self._is_epoch_open and not self.is_behind_run:
            self._ensure_equal_networks()
            with self._averager.outside_script():
                rows = self._run_opening_round(length)
            if self._rank not in rows:
                self._follow_run(rows)
            elif not self._lacks_site(rows):
                self._plan_epoch(rows)
        if self.is_behind_run:
            return None
        self._training.follow_sites(self._site_weights.values(), self._resolve_method())
        return self._until_step

    def _plan_epoch(self, rows: Mapping[int, Row]) -> None:
        """Sets the length and the sites of the epoch from the ``rows`` of its opening round."""
        self._is_epoch_open = True
        self._follow_sites(rows)
        self._catch_up(rows)
        if self._rank == MAIN_RANK and self.progress.epoch == 0:
            self._warn_about_setup(rows)

        sites = list_sites(rows)
        self._only_site = None
        if len(sites) == 1 and self._averager.has_fixed_group:
            self._only_site = sites[0]
            self._skew_meter.stop()
        # A single site has nothing to average, so its rounds leave out the networks' weights.
        self._averager.include_weights(self._only_site is None)
        epoch_length = max(row.until_step - row.step for row in rows.values())
        self._until_step = self.progress.step + epoch_length

    def _ensure_equal_networks(self) -> None:
        """Before the first epoch, deals with weights that the script has loaded or changed since `attach`."""
        averager = self._averager
        if averager.local_sgd.round == 0 and averager.compute_weight_change().any():
            raise ValueError("attach: the weights have changed before the first batch; load them earlier")
        if averager.has_fixed_group and not self._has_begun_training:
            averager.adopt_newest_networks(self.progress.step)
        averager.local_sgd.finish_loading()
        self._has_begun_training = True

    def _run_opening_round(self, loader_length: int) -> dict[int, Row]:
        """Runs the first round of an epoch, which sends no weights, and returns the rows by rank."""
        self._averager.include_weights(False)
        row = Row(
            epoch=self.progress.epoch,
            step=self.progress.step,
            until_step=self.progress.step + loader_length,
            is_done=False,
            weight=self._weight,
            seed=advice.tell_seed(),
            is_halved=self.sectors.is_halved,
            uses_sectors=self.sectors.is_used,
        )
        self._write_row(row)
        self._averager.average()
        self._averager.include_weights(True)
        return self._shared_state.read_rows()

    def _catch_up(self, rows: Mapping[int, Row]) -> None:
        """Moves to the latest epoch and step in ``rows``, if the ranks have resumed from different ones."""
        points = {rank: EpochAndStep(row.epoch, row.step) for rank, row in rows.items()}
        if len(set(points.values())) <= 1:
            return
        latest_point = max(points.values())
        self.run_epoch = latest_point.epoch
        self.progress.step = latest_point.step
        self._last_round_step = latest_point.step
        self._skew_meter.stop()
        self._averager.write_to_networks()
        if self._rank == MAIN_RANK:
            advice.log_catch_up(points)

    def _warn_about_setup(self, opening_rows: Mapping[int, Row]) -> None:
        """Warns at rank 0 if sites share a random seed, or if this rank has no data."""
        seeds = {site: opening_rows[site].seed for site in list_sites(opening_rows)}
        advice.warn_about_equal_seeds(seeds)
        if self._weight == 0:
            LOG.warning(
                "dance.gan: rank 0 has no data, so a moving average that the loop updates stays "
                "untrained here; give rank 0 data, or update it in g_optimizer.register_step_post_hook"
            )

    def leave_epoch(self) -> bool:
        """Reports in a round that the script has left its loop, and returns whether the epoch is over."""
        self._has_reported_done = False  # makes a round due
        with self._averager.outside_script():
            is_epoch_over = self._advance(is_done=True, allow_extra_steps=False)
        self._training.pause()
        return is_epoch_over

    def advance(self, is_done: bool) -> bool:
        """Averages if that is due before the next batch, and returns whether the epoch is over.

        ``is_done`` says that this rank needs no more batches. It still trains on until all ranks are done.
        """
        self._follow_conditions()
        contributes_to_average = self._weight > 0 and self._only_site is None
        allow_extra_steps = (
            self._max_extra_steps > 0 and contributes_to_average and not self._has_reported_done
        )
        with self._averager.outside_script():
            is_epoch_over = self._advance(is_done=is_done, allow_extra_steps=allow_extra_steps)
        if is_epoch_over:
            self._training.pause()
        return is_epoch_over

    def _follow_conditions(self) -> None:
        """Gives this site all of the noise if it has labels or other conditions, which no other may have."""
        sectors = self.sectors
        may_change = sectors.is_used and "label_groups" not in self._choice.without | sectors.without
        if may_change and self._conditions.has_seen_conditions():
            sectors.unlike_sites = [site for site in sectors.weights if site != self._rank]

    def _advance(self, *, is_done: bool, allow_extra_steps: bool) -> bool:
        """Continues or ends the background round, and starts a new round if one is due.

        Returns:
            Whether the epoch is over.
        """
        self._averager.norm.end_step()
        background_round = self._background_round
        if background_round is None:
            self._steps_since_round += 1
        elif allow_extra_steps and self._has_room_for_extra_step(background_round):
            self._begin_extra_step(background_round)
            return False
        else:
            self._finish_background_round(background_round)
            # If this rank is done, a last blocking round leaves all ranks with the same networks.
            allow_extra_steps = False

        if self.is_behind_run:
            return True
        if not self._is_round_due(is_done):
            return False
        if allow_extra_steps:
            self._start_background_round()
            return False
        return self._run_blocking_round(is_done)

    def _is_round_due(self, is_done: bool) -> bool:
        """Returns whether this rank enters a round before its next batch."""
        if self._weight == 0:  # a rank without data goes from one round straight into the next
            return True
        if is_done and not self._has_reported_done:
            return True
        return self._steps_since_round >= self._steps_per_round

    def _run_blocking_round(self, is_done: bool) -> bool:
        """Averages the networks, and returns whether all ranks are done with the epoch."""
        self._prepare_round(is_done)
        self._averager.average()
        is_epoch_over = self._apply_round()
        self._has_reported_done = is_done and not self.was_absent
        self._steps_since_round = 0
        return is_epoch_over

    def _start_background_round(self) -> None:
        """Starts a round in a thread. It cannot end the epoch, as this rank reports that it is not done."""
        self._prepare_round(is_done=False)
        self._background_round = BackgroundRound(self._averager)
        self._begin_extra_step(self._background_round)

    def _has_room_for_extra_step(self, background_round: BackgroundRound) -> bool:
        """Returns whether the round is still running, and its extra steps are not used up."""
        return not background_round.future.done() and background_round.extra_steps < self._max_extra_steps

    def _begin_extra_step(self, background_round: BackgroundRound) -> None:
        """Marks the next batch as an extra step, which the script sees as ``gan.is_late``."""
        self.is_late = True
        background_round.extra_steps += 1
        self._total_extra_steps += 1
        self.progress.step -= 1  # cancels the loop's increment after this batch

    def _finish_background_round(self, background_round: BackgroundRound) -> None:
        """Waits for the round, applies it without losing the extra steps, and updates this site's pace."""
        self._background_round = None
        self.is_late = False
        background_round.wait()
        with background_round.keep_extra_progress():
            self._apply_round()
        self._pace = 1.0 + background_round.extra_steps / max(1, self._steps_since_round)
        self._steps_since_round = 0

    def _prepare_round(self, is_done: bool) -> None:
        """Puts the change of this rank's networks, and its row, into the shared state."""
        if self._only_site is None:
            weight_change = self._averager.add_local_change(self._change_scale, self._training.drift)
            self._skew_meter.write_sketch(weight_change)
        if self._training.shares_norms:
            self._shared_state.summaries.write(self._averager.local_sgd.round, self._change_scale)
        row = Row(
            epoch=self.progress.epoch,
            step=self.progress.step if self._weight else self._last_round_step,
            until_step=self._until_step,
            is_done=is_done,
            weight=self._weight,
            wait_ms=round(1000 * self._averager.wait_s),
            is_halved=self.sectors.is_halved,
            uses_sectors=self.sectors.is_used,
        )
        self._write_row(row)

    def _apply_round(self) -> bool:
        """Updates the networks and counters after a round, and returns whether all ranks are done."""
        previous_round_step = self._last_round_step
        rows = self._shared_state.read_rows()
        if self._rank not in rows:
            self._follow_run(rows)
            return self.is_behind_run
        self._follow_sites(rows)
        num_steps = self._last_round_step - previous_round_step
        has_summary = self._training.shares_norms
        self._training.follow_sites(self._site_weights.values(), self._resolve_method())
        if self._training.drift is not None:
            self._training.drift.end_round(self._steps_since_round)
        is_epoch_over = self._ends_epoch(rows)
        self._is_epoch_open = not is_epoch_over
        sites = list_sites(rows)
        self.site_waits = {site: rows[site].wait_ms / 1000 for site in sites}
        if self._max_extra_steps > 0:
            self.site_paces = {site: float(self._shared_state.paces[site]) for site in sites}
        if self._only_site is None:
            self._averager.write_to_networks()
            if has_summary:
                self._averager.update_norms()
            self._check_skew(sites)
        elif is_epoch_over:
            self._averager.broadcast_networks(self._only_site)
        if self._weight == 0:
            self._run_step_hooks(num_steps)
        if num_steps > 0:
            self._conditions.close()
        return is_epoch_over

    def _check_skew(self, sites: list[int]) -> None:
        """Warns at the first site if the data differ more than these networks and their noise can bear."""
        skew = self._skew_meter.measure(sites)
        if skew is None or self._rank != min(sites):
            return
        has_sectors = self.sectors.is_used and not self.sectors.unlike_sites
        is_local = self._resolve_method().batch_norm == "local"
        if has_sectors or skew > SkewMeter.MAX_SKEW:  # with sectors it says little about the data
            warn_about_skew(
                skew,
                self._discriminators,
                num_sectors=len(sites) if has_sectors else 0,
                has_plain_noise=not has_sectors and not self._conditions.has_seen_conditions(),
                has_local_norm=is_local and self._choice.has_generator_norms,
            )

    def _run_step_hooks(self, num_steps: int) -> None:
        """Runs the hooks of the generator's optimizers, such as a moving average, at a rank without data."""
        for _ in range(num_steps):
            for optimizer in self._generators.optimizers:
                optimizer.step()  # without gradients it changes no weight

    def _write_row(self, row: Row) -> None:
        """Clears the tables of the last round, and enters this rank's ``row`` and its pace."""
        self._shared_state.rows.zero_()
        self._shared_state.write_row(self._rank, row, self.sectors.weights)
        if self._max_extra_steps > 0:
            self._shared_state.paces.zero_()
            self._shared_state.paces[self._rank] = self._pace

    def _follow_sites(self, rows: Mapping[int, Row]) -> None:
        """Adopts the weights that the sites have reported in a round, and their latest step."""
        site_weights = {site: rows[site].weight for site in list_sites(rows)}
        self._site_weights = site_weights
        self.sectors.is_halved = any(row.is_halved for row in rows.values())
        self.sectors.is_used |= any(row.uses_sectors for row in rows.values())
        if site_weights:
            self.sectors.set_weights(site_weights)
            self._change_scale = self._averager.compute_change_scale(site_weights)
        self._last_round_step = max(row.step for row in rows.values())
        self.progress.step = self._last_round_step

    def state_dict(self) -> WorkerState:
        return {
            **super().state_dict(),
            "shared": self._shared_state.save(),
            "local": self._averager.local_sgd.state_dict(),
            "rounds": self._skew_meter.rounds,
            "training": self._training.state_dict(),
        }

    def load_state_dict(self, state: ModelState) -> None:
        """Loads a `WorkerState`. A rank that has joined a run in progress loads only its optimizers."""
        super().load_state_dict(state)
        if not self.has_joined:
            worker_state = cast(WorkerState, state)
            self._averager.load_states(worker_state["shared"], worker_state["local"])
            self._skew_meter.rounds = worker_state["rounds"]
            self._training.load_state_dict(worker_state["training"])

    def stats(self) -> RankStats:
        averager = self._averager
        stats = RankStats(
            bytes_sent=averager.local_sgd.bytes_sent,
            raw_bytes=averager.local_sgd.raw_bytes,
            wait_s=averager.wait_s,
            codecs={MODEL: averager.codec_name},
            nodes=averager.nodes,
            skew=self._skew_meter.skew,
        )
        if self._max_extra_steps > 0:
            stats["extra_steps"] = self._total_extra_steps
        return stats

    def close(self, *, failed: bool) -> None:
        self._training.close()
        self.norm.remove()
        self._conditions.close()
        self._cluster.close(finished=not failed)
