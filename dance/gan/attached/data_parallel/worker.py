"""`Worker`: a rank that trains a whole GAN, and enters a round with the others every few steps.

A rank without data has weight 0, and only receives the result. An epoch begins with a round without weights,
and ends with the first round in which all ranks are done. With ``extra_steps`` a site trains on during a
round, on batches that do not count as steps of the epoch.

Without the rule "closing_round", networks are due only at the multiples of ``every``. The last round of an
epoch is then *deferred*, unless it falls on one, so the ends of the epochs do not change the result.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from dance.distributed.devices.pcie import are_finite
from dance.gan.attached.base import weights
from dance.gan.attached.base.model_set import ModelSet, State
from dance.gan.attached.base.role import FOR_SCRIPTS, LOG, MAIN_RANK, Role
from dance.gan.attached.base.rules import resolve_method
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.local_training import ConditionWatch, LocalTraining
from dance.gan.attached.data_parallel.messages import Outcome, Report, Row
from dance.gan.attached.data_parallel.mixer import Change, Mixer
from dance.gan.attached.data_parallel.rounds import Rounds
from dance.gan.attached.data_parallel.unstepped import Unstepped
from dance.gan.attached.diagnostics import habits
from dance.gan.attached.links.peer_links import Links


class Worker(Role):
    """The loop calls `begin_epoch`, and `advance` before every batch. All ranks start from rank 0's networks.

    A rank that returns to a fault-tolerant run skips its epochs up to ``run_epoch``, the epoch that the
    others are in, and ``is_behind_run`` until then.
    """

    def __init__(self, setup: RankSetup, mixer_type: type[Mixer]) -> None:
        super().__init__(setup.models, setup.options, setup.progress)
        options = setup.options
        self._generators = setup.generators
        self._discriminators = setup.discriminators
        self._cluster = setup.cluster
        self._rank = setup.cluster.node
        if options.fullest_method.batch_norm == "all-sites":
            self.norm = self.models.make_all_sites_norm(has_replicas=options.has_replicas)
        if options.batch_norm == "auto":
            self.norm.spare_own_statistics(setup.generators.modules)
        self._mixer = mixer_type(setup, Links(self._rank, options.codecs, self.progress, "cpu"))
        averaged_models = self.models if self._mixer.is_mean else ModelSet([], [])
        self._unstepped = Unstepped(averaged_models, has_parameters=options.method.untrained)
        self._rounds = Rounds(setup, self._mixer, self._unstepped, self.norm, self.sectors)
        self._training = LocalTraining(setup, self._mixer.vector, self.norm)
        self._conditions = ConditionWatch(setup.generators)
        self._may_defer = "closing_round" in options.without and mixer_type.resumes_apart
        self._mixed_step = 0  # of the last round with networks in this process

        # The current epoch.
        self._has_loaded = False
        self._weight = 0.0
        self._site_weights: dict[int, float] = {}
        self._until_step = 0  # the epoch lasts at least up to this step
        self._is_epoch_open = False  # whether the run's epoch has begun, with or without this rank
        self._has_reported_done = False
        self._is_only_site = False  # it has nothing to average, so its networks are copied exactly

        # The current round.
        self._steps_since_round = 0
        self._last_round_step = 0
        self._weights_before_extra_steps: Tensor | None = None
        self._extra_steps = 0
        self._total_extra_steps = 0
        self._pace = 1.0

        keeps_weights = self._mixer.resumes_apart and self._cluster.start_step > 0
        own_weights = self._mixer.vector.clone() if keeps_weights else None
        self._cluster.start(self._rounds)
        self._stats = self._mixer.links.stats(self._rounds.nodes)  # a round's thread changes the counters
        if self._rounds.is_open:
            self._finish_round()
        if own_weights is not None and not self.has_joined:
            weights.assign(self._mixer.parameters, own_weights)
            self._has_loaded = True

    @property
    def has_discriminator_offsets(self) -> bool:
        return self.norm.has_offsets(self._discriminators.modules)

    def _follow_method(self) -> None:
        """Takes the method of the run, and not `method`, which differs at a rank with ``nn.DataParallel``."""
        method = resolve_method(self.options, self.sectors, has_offsets=self.has_discriminator_offsets)
        self._training.follow_sites(self._site_weights.values(), method)

    def begin_epoch(self, length: int, weight: float) -> int | None:
        if self.is_behind_run:
            return None
        is_fresh = self._rounds.number == 0 and not self._has_loaded and self._mixer.is_mean
        if is_fresh and self._compute_change().any():
            raise ValueError("attach: the weights have changed before the first batch; load them earlier")
        self._weight = weight
        if not self._has_deferred_steps:
            self._unstepped.rest()
        if self._cluster.recovery is not None:
            self._cluster.recovery.needs_site = weight == 0
        while not self._is_epoch_open and not self.is_behind_run:
            with self._rounds.outside_script():
                if not self._rounds.is_open:
                    self._until_step = self.progress.step + length
                    self._rounds.start(Report(row=self._make_row(is_opening=True)), None)
                self._finish_round()
        if self.is_behind_run:
            return None
        self._has_reported_done = False
        self._steps_since_round = -1  # `advance` is called once before the first batch
        self._follow_method()
        return self._until_step

    def _plan_epoch(self, outcome: Outcome) -> None:
        """Sets the length and the sites of the epoch from its opening round."""
        if starts := outcome.find_unequal_starts():
            self.run_epoch, self.progress.step = max(starts.values())
            self._last_round_step = self.progress.step
            self._write_weights()
            if self._rank == MAIN_RANK:
                habits.log_catch_up(starts)
        self._until_step = self.progress.step + max(
            row.until_step - row.step for row in outcome.rows.values()
        )
        may_copy = self._cluster.recovery is None and not self._may_defer
        self._is_only_site = may_copy and list(self._site_weights) == [self._rank]
        if self._rank != MAIN_RANK or self.progress.epoch > 0:
            return
        habits.warn_about_equal_seeds({site: outcome.rows[site].seed for site in self._site_weights})
        if self._weight == 0:
            LOG.warning(
                "dance.gan: rank 0 has no data, so a moving average that the loop updates stays "
                "untrained here; give rank 0 data, or update it in g_optimizer.register_step_post_hook",
                extra=FOR_SCRIPTS,
            )

    def leave_epoch(self) -> bool:
        """Reports in a round that the script has left its loop, and returns whether the epoch is over."""
        self._has_reported_done = False  # makes a round due
        with self._rounds.outside_script():
            is_epoch_over = self._advance(is_done=True, may_train_on=False)
        self._training.pause()
        return is_epoch_over

    def advance(self, is_done: bool) -> bool:
        """Runs a round if one is due. A rank that ``is_done`` still trains on until all ranks are."""
        self._follow_conditions()
        may_train_on = self.options.extra_steps > 0 and self._sends_weights and not self._has_reported_done
        may_train_on &= not self.was_absent  # the others may have had their last round with extra steps
        with self._rounds.outside_script():
            is_epoch_over = self._advance(is_done=is_done, may_train_on=may_train_on)
        if is_epoch_over:
            self._training.pause()
        return is_epoch_over

    def average_networks(self) -> None:
        if self._has_deferred_steps and not self.is_behind_run:
            self._start_round(is_done=True, is_due=True)
            self._finish_round()
            self._training.pause()

    @property
    def _has_deferred_steps(self) -> bool:
        step = self.progress.step
        return self._may_defer and step % self.options.method.every > 0 and step > self._mixed_step

    @property
    def _sends_weights(self) -> bool:
        return self._weight > 0 and not self._is_only_site

    def _follow_conditions(self) -> None:
        """Gives this site all of the noise if it has labels or other conditions, which no other may have."""
        sectors = self.sectors
        may_change = sectors.is_used and "label_groups" not in self.options.without | sectors.without
        if may_change and self._conditions.has_seen_conditions():
            sectors.unlike_sites = [site for site in sectors.weights if site != self._rank]

    def _advance(self, *, is_done: bool, may_train_on: bool) -> bool:
        self.norm.end_step()
        if not self._rounds.is_open:
            self._steps_since_round += 1
        elif may_train_on and self._rounds.is_waiting and self._extra_steps < self.options.extra_steps:
            self._begin_extra_step()
            return False
        elif self._finish_round():
            return True
        else:  # if this rank is done, a last round without extra steps leaves all ranks with its result
            may_train_on = False

        must_report = self._weight == 0 or (is_done and not self._has_reported_done)
        every = self.options.method.every
        is_due = self._steps_since_round >= every or must_report
        if self._may_defer:
            is_due = self._steps_since_round > 0 and self.progress.step % every == 0
        if not must_report and not is_due:
            return False
        may_train_on &= is_due
        self._start_round(is_done=is_done and not may_train_on, is_due=is_due)
        if not may_train_on:
            return self._finish_round()
        self._weights_before_extra_steps = weights.flatten(self._mixer.parameters)
        self._begin_extra_step()
        return False

    def _begin_extra_step(self) -> None:
        self.is_late = True
        self._extra_steps += 1
        self._total_extra_steps += 1
        self.progress.step -= 1  # cancels the loop's increment after this batch

    def _make_row(self, *, is_opening: bool = False, is_done: bool = False, is_due: bool = False) -> Row:
        return Row(
            epoch=self.progress.epoch,
            step=self.progress.step if self._weight or is_opening else self._last_round_step,
            until_step=self._until_step,
            is_opening=is_opening,
            is_done=is_done,
            has_weights=self._sends_weights and not is_opening,
            is_due=is_due,
            weight=float(self._weight),
            pace=self._pace,
            seed=habits.tell_seed() if is_opening else 0,
            is_halved=self.sectors.is_halved,
            uses_sectors=self.sectors.is_used,
        )

    def _compute_change(self) -> Tensor:
        return weights.compute_change(self.models.trained_parameters(), self._mixer.vector)

    def _start_round(self, *, is_done: bool, is_due: bool) -> None:
        """Sends the change of this site's networks. If it is not finite, the site needs the shared ones."""
        row = self._make_row(is_done=is_done, is_due=is_due)
        if not row.has_weights:
            self._rounds.start(Report(row=row), None)
            return
        values = self._compute_change()
        is_healthy = are_finite([values])
        if not is_healthy:
            weights.reset_after_nan(self.models, self._rank)
            values.zero_()
            row = replace(row, is_due=True)
            self._training.forget_drift()
        elif self._training.drift is not None:
            self._training.drift.begin_round(values)
        report = Report(
            row=row,
            moves=self._unstepped.collect(is_healthy=is_healthy) if row.is_due else None,
            summary=self.norm.summarize() if self._training.shares_norms else None,
        )
        self._rounds.start(report, Change(values, self._find_trained(values), row.step))

    def _find_trained(self, change: Tensor) -> list[bool]:
        """``requires_grad`` alone does not tell, since scripts switch it between the phases of a step."""
        if all(parameter.requires_grad for parameter in self._mixer.parameters):
            return [True] * len(self._mixer.parameters)
        has_changed = torch.stack([part.any() for part in torch.split(change, self._mixer.sizes)]).tolist()
        pairs = zip(self._mixer.parameters, has_changed, strict=True)
        return [parameter.requires_grad or changes for parameter, changes in pairs]

    def _finish_round(self) -> bool:
        """Waits for the round, updates the networks and counters, and returns whether the epoch is over."""
        outcome = self._rounds.finish()
        self._stats = self._mixer.links.stats(self._rounds.nodes)
        self.is_late = False
        num_steps = self._count_new_steps(outcome)
        self._follow_sites(outcome)
        was_away = self._rounds.was_away  # sharing the networks may drop this rank, and so open another round
        if was_away:
            self._follow_run(outcome)
        elif outcome.rows[self._rank].is_opening:
            if self._is_epoch_open:
                self._plan_epoch(outcome)
        else:
            self._apply_round(outcome, num_steps)
        if self._extra_steps > 0:
            self._pace = 1.0 + self._extra_steps / max(1, self._steps_since_round)
        self._extra_steps = 0
        self._steps_since_round = 0
        return self.is_behind_run if was_away else outcome.is_epoch_over

    def _count_new_steps(self, outcome: Outcome) -> int:
        """Returns the steps that a round has brought into the shared networks."""
        if not self._may_defer:
            return outcome.step - self._last_round_step
        if not outcome.shares:
            return 0
        last_due_step = outcome.step - 1 - (outcome.step - 1) % self.options.method.every
        num_steps = outcome.step - max(self._mixed_step, last_due_step)
        self._mixed_step = outcome.step
        return num_steps

    def _follow_sites(self, outcome: Outcome) -> None:
        """Adopts the weights that the sites have reported in a round, and their latest step."""
        rows = outcome.rows
        self._site_weights = outcome.site_weights
        self._is_epoch_open = outcome.is_epoch_open
        self._last_round_step = outcome.step
        self.progress.step = outcome.step
        self.sectors.is_halved = any(row.is_halved for row in rows.values())
        self.sectors.is_used |= any(row.uses_sectors for row in rows.values())
        self.sectors.set_weights(self._site_weights)

    def _follow_run(self, outcome: Outcome) -> None:
        """Takes networks and epoch from a round that has no row of this rank, because it was away."""
        self.has_joined = True
        self.was_absent = True
        self.run_epoch = max(row.epoch for row in outcome.rows.values()) + outcome.is_epoch_over
        self._until_step = max(row.until_step for row in outcome.rows.values())
        self._has_reported_done = False
        self._weights_before_extra_steps = None
        self._training.forget_drift()
        self._write_result(outcome)

    def _apply_round(self, outcome: Outcome, num_steps: int) -> None:
        self._has_reported_done = outcome.rows[self._rank].is_done and not self.was_absent
        self._follow_method()
        if self._training.drift is not None:
            self._training.drift.end_round(self._steps_since_round)
        if outcome.shares:
            self._write_result(outcome)
        if outcome.is_epoch_over:
            self._rounds.share_networks(outcome)
        if self._weight == 0:
            self._run_step_hooks(num_steps)
        if num_steps > 0:
            self._conditions.close()

    def _write_weights(self) -> None:
        """Gives the networks the result of a round, and on top of it the change from the extra steps."""
        vector = self._mixer.vector
        if self._weights_before_extra_steps is not None:
            extra_change = weights.compute_change(self._mixer.parameters, self._weights_before_extra_steps)
            self._weights_before_extra_steps = None
            if are_finite([extra_change]):
                vector = vector + extra_change
            else:
                weights.reset_after_nan(self.models, self._rank)
        weights.assign(self._mixer.parameters, vector)

    def _write_result(self, outcome: Outcome) -> None:
        self._write_weights()
        if outcome.moves is not None:
            self._unstepped.apply(outcome.moves)
        if outcome.summary is not None:
            self.norm.update(outcome.summary)

    def _run_step_hooks(self, num_steps: int) -> None:
        """Runs the hooks of the generator's optimizers, such as a moving average, at a rank without data."""
        for _ in range(num_steps):
            for optimizer in self._generators.optimizers:
                optimizer.step()  # without gradients it changes no weight

    def state_dict(self) -> State:
        statistics = weights.flatten(self._unstepped.list_statistics())
        own_state = {
            "training": self._training.state_dict(),
            "statistics": statistics,
            "weight": self._weight,
        }
        return {**super().state_dict(), **self._mixer.state_dict(), **own_state}

    def load_state_dict(self, state: State) -> None:
        """A rank that has joined a run in progress loads only its optimizers."""
        super().load_state_dict(state)
        if self.has_joined:
            return
        self._has_loaded = True
        self._mixer.load_state_dict(state)
        self._weight = state.get("weight", 0.0)
        self._unstepped.resume(state["statistics"])
        self._training.load_state_dict(state["training"])

    def stats(self) -> dict[str, Any]:
        stats = {**self._stats, "wait_s": self._rounds.wait_s}
        if self.options.extra_steps > 0:
            stats["extra_steps"] = self._total_extra_steps
        return stats

    def close(self, *, failed: bool) -> None:
        self._training.close()
        self.norm.remove()
        self._conditions.close()
        self._rounds.close(failed=failed)
