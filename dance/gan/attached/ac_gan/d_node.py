"""The D-Node of a pipeline: between two steps of the script it sends one report, and takes one delivery.

A site that has left its loop, or is ahead of the others in a new group, answers deliveries without training.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, cast

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.ac_gan.gossip import SlicedGossip, SlicedGossipState
from dance.gan.attached.ac_gan.mailboxes import Uplink
from dance.gan.attached.ac_gan.messages import (
    Delivery,
    EpochEnd,
    EpochStart,
    Excuse,
    Farewell,
    Hello,
    Overtaken,
    Reply,
    StepReport,
    Update,
    expect,
)
from dance.gan.attached.ac_gan.orders import Orders, OrderWriter
from dance.gan.attached.ac_gan.tuning import (
    get_max_lag,
    make_first_tuning,
    make_levels,
)
from dance.gan.attached.ac_gan.updates import UpdateQueue, take_result
from dance.gan.attached.ac_gan.watches import ContainerWatch
from dance.gan.attached.base.loaders import BatchSource
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.role import LOG, MAIN_RANK
from dance.gan.attached.base.sampler import Draw, Sampler
from dance.gan.attached.base.stats import RankStats
from dance.gan.attached.cluster.groups import PipelineStatus, check_main_is_present, find_run_status
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.d_node.node import DNodeState, ServedSite
from dance.gan.attached.diagnostics.advice import tell_seed
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.protocol.requests import (
    Begin,
    Close,
)
from dance.gan.noise.sectors import Sectors

_T = TypeVar("_T")


class PipelinedDNodeState(DNodeState):
    """It has the keys of `DNodeState`, so that a run can gain or drop its pipeline."""

    slices: SlicedGossipState | None  # None unless the sites are in lock step, as a round may be open
    site_overflow: float


class PipelinedDNode(ServedSite):
    _orders: Orders[Any]  # of the current epoch
    _delivery: Delivery  # the latest

    def __init__(self, setup: RankSetup, links: Links, sectors: Sectors | None = None) -> None:
        self._container_watch = ContainerWatch(setup.generators.modules[0])
        self._updates = UpdateQueue(
            lambda call: self.run_with_retries(partial(self._uplink.fetch_preview, call)),
            on_step=lambda: self._container_watch.check(main_has_data=self._main_has_data),
        )
        super().__init__(setup, links, self._updates, sectors)
        # Of a ring with rank 0, which is not formed yet.
        self._waiting_slices: SlicedGossipState | None = None
        self.may_be_excused = setup.options.patience_s is not None
        self._skipped_steps = 0
        self._options = setup.options
        self._uplink = Uplink(links, setup.cluster)
        self._writer = OrderWriter(self, self._generator)
        self._levels = make_levels(setup.options.codecs)
        self._tuning = make_first_tuning(setup.options)
        self._gossip = SlicedGossip(
            setup.discriminators,
            links,
            self._levels[0]["discriminator"],
            max_rounds=None if setup.options.is_lock_step else get_max_lag(setup.options) + 2,
        )
        self._begin: Begin | None = None  # of the latest epoch in which this site has taken part
        self._start: EpochStart | None = None  # None between epochs, and at first in a new group
        self._delivered_step = 0
        self._next_order_step = 0
        self._owes_report = False
        self._awaits_start = False  # also after Ctrl-C has ended that wait
        self._run_step = 0  # at which the others have ended this site's epoch, if they have
        self._last_busy_s = 0.0
        self._num_lost_feedback = 0
        self._until_step: int | None = None  # of the running epoch, for a restarted G-Node

    def advance(self, is_done: bool) -> bool:
        """Waits for the samples of the current step, or follows to the epoch's end if the script has left."""
        if is_done:
            self._leave_loop()
        is_over = self.run_with_retries(lambda: self._advance_to(math.inf if is_done else self.progress.step))
        if not is_over:
            self._updates.is_in_loop = True
            self._generator.start_batch()
        return is_over

    def _advance_to(self, step: float) -> bool:
        """Exchanges messages until the delivery of ``step`` is here; returns whether the epoch has ended."""
        self._say_hello()
        while (
            self._start is not None
            and not self.is_behind_run
            and self._delivered_step < max(step, self._start.first_step)
        ):
            if self._owes_report:
                self._report()
            self._uplink.wait()
            skipped_steps = self._skipped_steps
            with defer_interrupt():
                self._take(self._uplink.receive())
            step += self._skipped_steps - skipped_steps
            self._gossip.mix(self._delivered_step)
            self._say_hello()  # after an excuse
        if self.is_behind_run:
            self._end_epoch()
        return self.is_behind_run

    def _report(self) -> None:
        """Sends the feedback of the last step with the inputs of a later one, and then a slice of gossip."""
        assert self._start is not None
        step = self._delivered_step
        next_order_step = max(self._next_order_step, step + 2 + self._tuning.lag)
        calls = self._orders.make_calls(range(self._next_order_step, next_order_step), self._tuning.lag)
        has_lost_feedback = self._generator.gradients.num_lost > self._num_lost_feedback
        self._num_lost_feedback = self._generator.gradients.num_lost
        if has_lost_feedback:
            self._gossip.repair()
        busy_s = time.monotonic() - self._links.wait_s
        with defer_interrupt():
            report = StepReport(
                end_step=self._orders.end_step,
                live_calls=self._generator.get_trainable_calls() + self._orders.list_call_numbers(),
                busy_us=round(1e6 * (busy_s - self._last_busy_s)),
                wait_ms=round(1e3 * self._links.wait_s),
                clock_offset_s=self._uplink.clock_offset_s,
                uses_sectors=self.sectors.is_used,
                labels=self._writer.labels.take_report(step + 1),
                updates=self._take_updates(),
                is_accumulating=self._generator.gradients.is_accumulating(),
                calls=calls,
                has_lost_feedback=has_lost_feedback,
            )
            self._uplink.send(report)
            if step >= self._start.first_step:
                self._gossip.send(
                    step - self._skipped_steps, self._tuning.gossip_every, due_step=next_order_step
                )
            self._next_order_step = next_order_step
            self._last_busy_s = busy_s
            self._owes_report = False

    def _take_updates(self) -> list[Update]:
        """Adds the leftover after a batch that may be the last of its epoch."""
        updates = self._updates.take_updates()
        end_step = self._orders.end_step
        may_be_last = end_step is not None and self._delivered_step + 1 >= end_step
        if may_be_last and not self._updates.has_leftover:
            leftover = self._generator.gradients.copy_leftover()
            if leftover is not None:
                updates.append(leftover)
                self._updates.has_leftover = True
        return updates

    def _take(self, reply: Reply) -> None:
        if isinstance(reply, Excuse):
            self._start = None
            self._orders.drop_all()
            return
        if isinstance(reply, EpochEnd):
            self.run_epoch = self.progress.epoch + 1
            self._run_step = reply.step
            return
        self._delivery = expect(Delivery, reply, MAIN_RANK)
        if self._delivery.step > self._delivered_step + 1:
            self._postpone(self._delivery.step - self._delivered_step - 1)
        self._delivered_step = self._delivery.step
        self._updates.overflow = max(self._updates.overflow, self._delivery.overflow)
        self._adopt_settings(self._delivery)
        if self._orders.has_left:
            self.progress.step = max(self.progress.step, self._delivered_step)

    def _postpone(self, steps: int) -> None:
        self._orders.postpone(self._delivered_step + 1, steps)
        self._next_order_step += steps
        self._skipped_steps += steps
        self.progress.step += steps

    def _adopt_settings(self, reply: EpochStart | Delivery) -> None:
        self._owes_report = True
        self._tuning = reply.tuning
        self._links.assign_codecs(MAIN_RANK, self._levels[reply.tuning.level], reply.tuning.feedback_bits)
        if reply.division is not None:
            self._adopt_division(reply.division)

    def draw(self, sampler: Sampler, batch: object) -> Draw:
        order = self._orders.get_current()
        assert order is not None
        self._updates.has_leftover = False
        return Draw(
            self._writer.inputs.recall(order.inputs),
            self._generator.adopt(order.call, take_result(self._delivery)),
        )

    # The beginning and the end of an epoch

    def use_sampler(self, sampler: Sampler | None) -> None:
        self._writer.use_sampler(sampler)

    def begin_epoch(self, length: int, weight: float) -> int | None:
        if weight:
            self._writer.require_sampler()
        if not self.is_behind_run:
            self._begin = Begin(
                length, float(weight), self.progress.step, tell_seed(), has_trained=self._has_trained
            )
            self.run_with_retries(self._say_hello)
        return None if self._start is None or self.is_behind_run else self._start.plan.until_step

    def _say_hello(self) -> None:
        if self._start is not None or self.is_behind_run:
            return
        assert self._begin is not None
        if not self._awaits_start:
            begin = replace(self._begin, step=self.progress.step, has_main_in_ring=self._main_has_data)
            self._uplink.send(Hello(self.progress.epoch, begin))
        self._awaits_start = True
        reply = self._uplink.receive()
        self._awaits_start = False
        if isinstance(reply, Farewell):
            LOG.warning("dance.gan: the script of rank 0 has ended, so gan.samples yields nothing more")
            self.run_epoch = sys.maxsize
            self._run_step = self.progress.step
            return
        if isinstance(reply, Overtaken):
            self.run_epoch = reply.epoch
            self._run_step = reply.step
            self._skip_to(reply.step)
            return
        self._start = expect(EpochStart, reply, MAIN_RANK)
        self._delivered_step = self._start.first_step - 1
        self._next_order_step = self._start.first_step
        self._until_step = self._start.plan.until_step
        self._adopt_settings(self._start)
        plan = self._start.plan
        if plan.new_sites is not None:
            self._admit_main(plan.new_sites)
        self.sectors.is_used = self.sectors.is_used or plan.uses_sectors
        self.sectors.is_halved = plan.has_halved_sectors
        if plan.resume_at is not None:  # the ranks have resumed from different checkpoints
            self.run_epoch, self.progress.step = plan.resume_at
            self._gossip.forget_copies()
        self._skip_to(self._start.first_step)

    def _admit_main(self, new_sites: Sequence[int]) -> None:
        """Forms the ring again with rank 0. All ranks call it."""
        self._cluster.admit_main()
        roster = self._cluster.make_first_roster(new_sites)
        self._form_ring(roster, are_equal=not roster.current)
        if self._waiting_slices is not None:
            self._gossip.load_state_dict(self._waiting_slices)
            self._waiting_slices = None

    def _form_ring(self, roster: Roster, *, are_equal: bool) -> None:
        """The sites that have joined copy the discriminator of the first one that has not."""
        self._main_has_data = self._cluster.main_has_data
        self._nodes = roster.nodes
        sites = roster.nodes if self._main_has_data else roster.nodes[1:]
        new_sites = [site for site in sites if site in roster.joined]
        donor = next((site for site in sites if site not in new_sites), sites[0])
        self._donation.copy(self._discriminator.tensors(), roster, donor, new_sites)
        self._gossip.restart(sites, are_equal=are_equal)

    def _skip_to(self, step: int) -> None:
        if step > self.progress.step:
            self.progress.step = step
            self.was_absent = True

    def wrap_reader(self, reader: BatchSource[_T], until_step: int) -> BatchSource[_T]:
        self._orders = Orders(reader, self._writer, self.progress, until_step)
        return self._orders

    def leave_epoch(self) -> bool | None:
        self._leave_loop()
        if not self.is_main_a_site:
            return self._advance_to(self._next_order_step)
        if self._owes_report:
            self._report()
        return None  # rank 0 may be in a collective of the script, where it cannot answer

    def _leave_loop(self) -> None:
        self._orders.leave()
        self._updates.is_in_loop = False
        self._generator.end_loop()

    def _end_epoch(self) -> None:
        self._gossip.mix(math.inf)
        self._leave_loop()
        self._updates.has_leftover |= self.skips_steps  # a slow site cannot tell which batch is its last
        self._start = None
        self._until_step = None
        self.progress.step = self._run_step

    # Lost sites, checkpoints and the end of the run

    def status(self) -> PipelineStatus:
        if self.is_behind_run:
            return {
                "round": max(self.progress.step, self._run_step),
                "epoch": self.run_epoch,
                "until_step": None,
            }
        return {"round": self.progress.step, "epoch": self.progress.epoch, "until_step": self._until_step}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group. Samples and gossip on their way are dropped, and ordered again."""
        self._links.close()
        check_main_is_present(roster, may_restart=self._options.outlives_hub)
        self._form_ring(roster, are_equal=not roster.statuses)
        if roster.statuses:
            run_status = find_run_status(roster)
            self.run_epoch = run_status["epoch"]
            self._run_step = run_status["round"]
        is_running_hub = self._links.node == MAIN_RANK and MAIN_RANK in roster.statuses
        if not is_running_hub and self._links.node in roster.joined and self._run_step > 0:
            self.progress.step = max(self.progress.step, self._run_step)
            self.has_joined = True
            self.was_absent = True
        self._owes_report = False
        self._awaits_start = False
        self._start = None
        self._uplink.connect(roster, self._gossip.neighbours)

    @property
    def _prefers_saved_weights(self) -> bool:
        """Whether this site's own discriminator suits it better than that of a peer in a run in progress."""
        return self.sectors.is_used or not self.has_joined

    def restore_discriminator(self, state: ModelState) -> None:
        if self._prefers_saved_weights:
            self._discriminator.load_state_dict(state)
            self._gossip.load_state_dict(None)

    def state_dict(self) -> PipelinedDNodeState:
        return {
            **super().state_dict(),
            "gossip": None,
            "mean": None,
            "norms": None,
            "generator": self._generator.state_dict(),
            "slices": self._gossip.state_dict() if self._options.is_lock_step else None,
            "site_overflow": self._updates.overflow,
        }

    def load_state_dict(self, state: ModelState) -> None:
        site_state = cast(PipelinedDNodeState, state)
        self.models.load_state_dict(state, load_weights=self._prefers_saved_weights)
        self._generator.load_state_dict(site_state["generator"])
        self._updates.overflow = site_state.get("site_overflow", 0.0)
        has_equal_rounds = not self.has_joined and self._options.is_lock_step
        slices = site_state.get("slices") if has_equal_rounds else None
        self._constants.has_own_values |= bool(self.sectors.weights)
        if self.is_main_a_site and not self._main_has_data:
            self._waiting_slices = slices
        else:
            self._gossip.load_state_dict(slices)

    def stats(self) -> RankStats:
        return {**super().stats(), "lag": self._tuning.lag, "gossip_every": self._tuning.gossip_every}

    def close(self, *, failed: bool) -> None:
        """After a clean end it waits until rank 0 has ended too."""
        self._gossip.close()
        # If the others expect it in an epoch, they go on only when it hangs up.
        is_awaited = self._awaits_start or (self.has_joined and self._begin is None)
        if not failed and not is_awaited:
            with suppress(PeerError):
                self._uplink.send(Close())
                self._uplink.receive()
        self._links.close()
        self._cluster.close(finished=not failed and not is_awaited)
