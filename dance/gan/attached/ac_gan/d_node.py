"""The D-Node: between two steps of the script it sends one report, and takes one delivery.

A site is direct if its steps call the generator themselves. Its deliveries are then empty, so it does not
wait for them, and its report travels with the first question of the next step.

A site that has left its loop, or is ahead of the others in a new group, answers deliveries without training.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import structs

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.mailboxes import Uplink
from dance.gan.attached.ac_gan.orders import Orders, OrderWriter
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.ac_gan.sharing.blended_norms import BlendedNorms
from dance.gan.attached.ac_gan.sharing.mean import Mean
from dance.gan.attached.ac_gan.stub.remote_generator import RemoteGenerator
from dance.gan.attached.ac_gan.stub.updates import UpdateQueue, take_result
from dance.gan.attached.base.codecs import Tolerance
from dance.gan.attached.base.loaders import BatchSource
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.modes import ContainerWatch
from dance.gan.attached.base.role import LOG, MAIN_RANK, Role
from dance.gan.attached.base.sampler import Sampler
from dance.gan.attached.cluster.donation import donate_networks
from dance.gan.attached.cluster.groups import RunStatus, check_main_is_present, find_run_status
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.diagnostics.data_guard import DataGuard
from dance.gan.attached.diagnostics.habits import tell_seed
from dance.gan.attached.links.peer_links import Links
from dance.gan.noise.sectors import Sectors

_BACKUP_STEPS = 20


class DNode(Role):
    """The role of a rank with data and a discriminator, whose generator runs at the G-Node."""

    _generator_class = RemoteGenerator
    _orders: Orders[Any]  # of the current epoch
    _delivery: protocol.Delivery  # the latest

    def __init__(
        self, setup: RankSetup, links: Links, sharing: type[Sharing], sectors: Sectors | None = None
    ) -> None:
        super().__init__(setup.discriminators, setup.options, setup.progress, sectors)
        options = setup.options
        self.skips_steps = options.extra_steps > 0
        self.guard = None if links.node == MAIN_RANK or options.share_data else DataGuard()
        self.is_direct = options.pipeline is None
        self._constants = setup.constants
        self._discriminator = setup.discriminators
        self._cluster = setup.cluster
        self._links = links
        self._uplink = Uplink(links, setup.cluster)
        [self._module] = setup.generators.modules
        [g_optimizer] = setup.generators.optimizers
        self._container_watch = ContainerWatch(self._module)
        self._updates = UpdateQueue(self)
        self._generator = self._generator_class(self._module, g_optimizer, self._updates, self, links.matcher)
        self._writer = OrderWriter(self, self._generator)
        self._sharing = sharing(setup, links)
        self._blended_norms = BlendedNorms(setup.discriminators, options, self.sectors)
        self._mean = Mean(setup.discriminators, options, links, self._sharing)
        self.norm = self._mean.norm
        self._hooks = [each.register_step_post_hook(self._meet_in_step) for each in self.models.optimizers]
        self._tuning = protocol.Tuning(options.first_lag, options.method.every)
        self._nodes: tuple[int, ...] = ()
        self._sites: Sequence[int] = ()
        self._main_has_data = False  # whether rank 0 is in this site's ring
        self._waiting_state: State | None = None  # of a ring with rank 0, until that is formed
        self._retired_state: object = None  # of a method of an earlier release, until training goes on
        self._sampler: Sampler | None = None  # of the next epoch, if that orders its samples
        self._hello: protocol.Hello | None = None  # of the latest epoch in which this site has taken part
        self._start: protocol.EpochStart | None = None  # None between epochs, and at first in a new group
        self._delivered_step = 0
        self._next_order_step = 0
        self._asked_step: int | None = None  # in which the latest call has waited for the other sites
        self._skipped_steps = 0
        self._owes_report = False
        self._awaits_start = False  # also after Ctrl-C has ended that wait
        self._run_step = 0  # at which the others have ended this site's epoch, if they have
        self._last_busy_s = 0.0
        self._num_lost_feedback = 0
        self._until_step: int | None = None  # of the running epoch, for a restarted G-Node

    @property
    def remote_steps(self) -> int:
        return self._generator.gradients.steps

    @property
    def is_exact(self) -> bool:
        """Whether results must equal those of the plain script: one direct site, and no compression."""
        is_only_site = len(self._nodes) == 2 and not self._main_has_data
        return is_only_site and self.is_direct and self._links.codecs.is_exact

    def run_with_retries[T](self, work: Callable[[], T]) -> T:
        """Returns the result of ``work``, which is repeated in a new group if the ranks change meanwhile."""
        return self._cluster.run(work)

    # Between two steps

    def advance(self, is_done: bool) -> bool:
        """Waits for the samples of the current step, or follows to the epoch's end if the script has left."""
        if is_done:
            self._leave_loop()
        is_over = self.run_with_retries(lambda: self._advance_to(math.inf if is_done else self.progress.step))
        if not is_over:
            self._updates.start_batch(self.steps_after_loop)
            self._generator.start_batch()
            self._blended_norms.start_batch(self.progress.step)
            self._mean.start_batch(is_active=self._averages(self.progress.step) and not self.sectors.is_used)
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
            if self._delivered_step + 1 == step and self._may_begin_early():
                break
            self._uplink.wait()
            skipped_steps = self._skipped_steps
            with defer_interrupt():
                self._take(self._uplink.receive())
            step += self._skipped_steps - skipped_steps
            self._sharing.mix(self._delivered_step)
            self._say_hello()  # after an excuse
        if self.is_behind_run:
            self._end_epoch()
        return self.is_behind_run

    def _may_begin_early(self) -> bool:
        """Returns whether the next step surely takes place, and will probably send this one's report."""
        step = self._delivered_step
        if not self._sees_own_steps or self._asked_step != step:
            return False
        return self._orders.end_step is None and not self._sharing.must_mix_before(step + 1)

    def _report(self) -> None:
        """Sends the feedback of the last step with the inputs of a later one, and then a slice of gossip."""
        assert self._start is not None
        step = self._delivered_step
        is_in_epoch = step >= self._start.first_step
        self._sharing.mix(step)
        if is_in_epoch and self._orders.read_step != step and self._sharing.meets_in(step, self._tuning):
            while self._meet(is_idle=True):
                pass
        next_order_step = max(self._next_order_step, step + 2 + self._tuning.lag)
        calls = self._orders.make_calls(range(self._next_order_step, next_order_step), self._tuning.lag)
        is_due = is_in_epoch and self._averages(step) and (step + 1) % (self.options.every or 1) == 0
        summary = self._mean.summarize(step) if is_due else None
        has_lost_feedback = self._generator.gradients.num_lost > self._num_lost_feedback
        self._num_lost_feedback = self._generator.gradients.num_lost
        if has_lost_feedback or step % _BACKUP_STEPS == 0:
            self._sharing.repair()
        busy_s = time.monotonic() - self._links.wait_s
        with defer_interrupt():
            report = protocol.StepReport(
                end_step=self._orders.end_step,
                live_calls=self._list_live_calls(),
                busy_us=round(1e6 * (busy_s - self._last_busy_s)),
                wait_ms=round(1e3 * self._links.wait_s),
                clock_offset_s=self._uplink.clock_offset_s,
                uses_sectors=self.sectors.is_used,
                labels=self._writer.labels.take_report(step + 1),
                updates=self._take_updates(),
                is_accumulating=self._generator.gradients.is_accumulating(),
                calls=calls,
                has_step=self._updates.has_step,
                has_lost_feedback=has_lost_feedback,
                summary=summary,
            )
            self._uplink.hold(report)
            self._updates.has_step = False
            if not self._may_begin_early():
                self._uplink.send()
            if is_in_epoch and not self._tuning.averages:
                self._sharing.send(step - self._skipped_steps, self._tuning, due_step=next_order_step)
            self._next_order_step = next_order_step
            self._last_busy_s = busy_s
            self._owes_report = False

    def _averages(self, step: int) -> bool:
        """The first step has yet to show whether the noise has sectors."""
        if self._tuning.averages and not (self.options.may_average or self.options.must_average):
            raise ValueError("attach: ranks differ in method; pass the same at all ranks")
        return self._tuning.averages and step > 0 and len(self._sites) > 1

    def _list_live_calls(self) -> list[int]:
        return self._generator.get_trainable_calls() + self._orders.list_call_numbers()

    def _take_updates(self) -> list[protocol.Update]:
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

    def _take(self, reply: protocol.Reply) -> None:
        if isinstance(reply, protocol.Summary):
            self._mean.receive(reply)
            return
        if isinstance(reply, protocol.Excuse):
            self._start = None
            self._orders.drop_all()
            return
        if isinstance(reply, protocol.EpochEnd):
            self.run_epoch = self.progress.epoch + 1
            self._run_step = reply.step
            return
        self._delivery = protocol.expect(protocol.Delivery, reply, MAIN_RANK)
        if (missed_steps := self._delivery.step - self._delivered_step - 1) > 0:
            self._orders.postpone(self._delivered_step + 1, missed_steps)
            self._next_order_step += missed_steps
            self._skipped_steps += missed_steps
            self.progress.step += missed_steps
        self._delivered_step = self._delivery.step
        self._updates.overflow = max(self._updates.overflow, self._delivery.overflow)
        self._adopt_settings(self._delivery)
        if self._orders.has_left:
            self.progress.step = max(self.progress.step, self._delivered_step)

    def _adopt_settings(self, reply: protocol.EpochStart | protocol.Delivery) -> None:
        self._owes_report = True
        self._tuning = reply.tuning
        self._links.budgets_s[MAIN_RANK] = reply.tuning.value_s
        if reply.division is not None:
            self.sectors.set_weights(reply.division.weights)
            self.sectors.unlike_sites = reply.division.merge_unlike_sites(self.sectors.unlike_sites)

    # Within a step

    def draw(self, sampler: Sampler, batch: object) -> tuple[object, object]:
        if self.is_direct:
            return sampler.draw(batch)
        order = self._orders.get_current()
        assert order is not None
        inputs = self._writer.inputs.recall(order.inputs)
        return inputs, self._generator.adopt(order.call, take_result(protocol.CallResult, self._delivery))

    def match(self, real: object, tolerance: Tolerance) -> object:
        return self._links.matcher.match(real, tolerance)

    def ask(self, queries: Sequence[protocol.Query]) -> list[protocol.Answer]:
        """Sends the updates of this step so far, and waits for the answers to ``queries``."""
        for query in queries:
            if isinstance(query, protocol.Call) and query.modes.is_grad_enabled and self._updates.is_in_loop:
                self._writer.count_labels(query)
        return self.run_with_retries(partial(self._ask, queries))

    def _ask(self, queries: Sequence[protocol.Query]) -> list[protocol.Answer]:
        """A step that a new group has interrupted ends without the others, and its feedback is lost."""
        is_evaluation = any(isinstance(query, protocol.Call) and query.is_evaluation for query in queries)
        is_in_turn = self._updates.is_in_loop and self._start is not None
        if is_evaluation and is_in_turn and self._sees_own_steps and self._updates.updates:
            self._ask_in_turn(())
        if is_evaluation or not is_in_turn:
            return self._uplink.ask(self._updates.make_questions(queries, [], is_aside=True))
        answers = self._ask_in_turn(queries)
        if queries:
            self._asked_step = self.progress.step
        while self._delivered_step < self.progress.step and self._uplink.replies:  # the step has begun early
            self._take(self._uplink.receive())
        return answers

    @property
    def _sees_own_steps(self) -> bool:
        """Whether each call uses the weights after all steps that the script has taken."""
        return self.is_direct and self.options.is_lock_step

    def _ask_in_turn(self, queries: Sequence[protocol.Query]) -> list[protocol.Answer]:
        return self._uplink.ask(
            self._updates.make_questions(queries, self._list_live_calls(), is_aside=False)
        )

    def notice_step(self) -> None:
        """The script of a direct rank 0 waits in its step, since it may use the new weights next."""
        self._container_watch.check(main_has_data=self._main_has_data)
        if self._sees_own_steps and self._main_has_data:
            self.ask(())

    def _meet_in_step(self, *_: object) -> None:
        """Is a post hook of the discriminators' optimizers."""
        if self._updates.is_in_loop and self._sharing.meets_in(self.progress.step, self._tuning):
            self.run_with_retries(partial(self._meet, is_idle=False))

    def _meet(self, *, is_idle: bool) -> bool:
        """Exchanges discriminators if all sites do so now, and returns whether they have.

        One that has skipped its step may wait for the G-Node, so its neighbours must not wait for it.
        """
        if self._start is None:
            return False
        [answer] = self._ask_in_turn([protocol.Meeting(is_idle)])
        has_all_sites = take_result(bool, answer)
        if has_all_sites:
            self._sharing.exchange(self._tuning)
        return has_all_sites

    # The beginning and the end of an epoch

    def use_sampler(self, sampler: Sampler | None) -> None:
        """The hooks of the generator's outermost module run at the site, and so need a call there."""
        has_hooks = self._module._forward_hooks or self._module._forward_pre_hooks
        self._sampler = None if has_hooks or self.options.pipeline is None else sampler

    def begin_epoch(self, length: int, weight: float) -> int | None:
        self._writer.use_sampler(self._sampler)
        self.is_direct = self._sampler is None
        self._retired_state = None
        if not self.is_behind_run:
            self._hello = protocol.Hello(
                epoch=self.progress.epoch,
                step=self.progress.step,
                loader_length=length,
                weight=float(weight),
                public_seed=tell_seed(),
                is_direct=self.is_direct,
                has_trained=self._constants.has_own_values or self._discriminator.count_steps() > 0,
                has_main_in_ring=self._main_has_data,
            )
            self.run_with_retries(self._say_hello)
        return None if self._start is None or self.is_behind_run else self._start.plan.until_step

    def _say_hello(self) -> None:
        if self._start is not None or self.is_behind_run:
            return
        assert self._hello is not None
        if not self._awaits_start:
            self._uplink.send(
                structs.replace(self._hello, step=self.progress.step, has_main_in_ring=self._main_has_data)
            )
        self._awaits_start = True
        while isinstance(reply := self._uplink.receive(), protocol.Summary):  # of the last epoch
            pass
        self._awaits_start = False
        if isinstance(reply, protocol.Farewell):
            LOG.warning("dance.gan: the script of rank 0 has ended, so this loop yields nothing more")
            self.run_epoch = sys.maxsize
            self._run_step = self.progress.step
            return
        if isinstance(reply, protocol.Overtaken):
            self.run_epoch = reply.epoch
            self._run_step = reply.step
            self._skip_to(reply.step)
            return
        self._start = protocol.expect(protocol.EpochStart, reply, MAIN_RANK)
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
            self._sharing.restart(self._sites, are_equal=False)
            self._mean.forget_shared()
        self._mean.begin_epoch()
        self._sharing.repair()  # the weights may have been loaded or copied
        self._skip_to(self._start.first_step)

    def _admit_main(self, new_sites: Sequence[int]) -> None:
        """Forms the ring again with rank 0. All ranks call it."""
        self._cluster.admit_main()
        roster = self._cluster.make_first_roster(new_sites)
        self._form_ring(roster, are_equal=not roster.current)
        if self._waiting_state is not None:
            self._load_sharing(self._waiting_state)

    def _form_ring(self, roster: Roster, *, are_equal: bool) -> None:
        """The sites that have joined copy the discriminator of the first one that has not."""
        self._main_has_data = self._cluster.main_has_data
        self._nodes = roster.nodes
        sites = roster.nodes if self._main_has_data else roster.nodes[1:]
        new_sites = [site for site in sites if site in roster.joined]
        donor = next((site for site in sites if site not in new_sites), sites[0])
        self._sites = sites
        with self._constants.allow_copies() as statistics:
            withheld = donate_networks(self._discriminator, roster.group, donor, new_sites, statistics)
        if roster.statuses or not self._constants.has_own_values:  # otherwise it takes its own weights back
            self._constants.note_withheld(withheld, donor)
        self._sharing.restart(sites, are_equal=are_equal)
        self._mean.forget_shared()

    def _skip_to(self, step: int) -> None:
        if step > self.progress.step:
            self.progress.step = step
            self.was_absent = True

    def wrap_reader[T](self, reader: BatchSource[T], until_step: int) -> BatchSource[T]:
        self._orders = Orders(reader, self._writer, self.progress, until_step)
        return self._orders

    def leave_epoch(self) -> bool | None:
        self._leave_loop()
        if not self.is_main_a_site:
            return self._advance_to(self._next_order_step)
        if self._owes_report:
            self._report()
        self._uplink.send()
        return None  # rank 0 may be in a collective of the script, where it cannot answer

    def _leave_loop(self) -> None:
        self._orders.leave()
        self._updates.is_in_loop = False
        self._generator.end_loop()
        self._mean.pause()
        self._blended_norms.remove()

    def _end_epoch(self) -> None:
        self._sharing.mix(math.inf)
        self._leave_loop()
        self._start = None
        self._until_step = None
        self.progress.step = self._run_step

    # Lost sites, checkpoints and the end of the run

    def status(self) -> RunStatus:
        if self.is_behind_run:
            step = max(self.progress.step, self._run_step)
            return {"round": step, "epoch": self.run_epoch, "until_step": None}
        return {"round": self.progress.step, "epoch": self.progress.epoch, "until_step": self._until_step}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group. Samples and gossip on their way are dropped, and ordered again."""
        self._links.close()
        check_main_is_present(roster, may_restart=self.options.outlives_hub)
        self._form_ring(roster, are_equal=not roster.statuses)
        if roster.statuses:
            run_status = find_run_status(roster)
            self.run_epoch = run_status["epoch"]
            self._run_step = run_status["round"]
        is_running_hub = self._links.node == MAIN_RANK and MAIN_RANK in roster.statuses
        if not is_running_hub and self._links.node in roster.joined and self._run_step > 0:
            # The G-Node lacks the latest reports, and this site must not repeat their steps alone.
            steps = [each["round"] for each in roster.statuses.values() if each["epoch"] == self.run_epoch]
            self.progress.step = max(self.progress.step, *steps)
            self.has_joined = True
            self.was_absent = True
        self._owes_report = False
        self._awaits_start = False
        self._start = None
        self._uplink.connect(roster, self._sharing.neighbours)

    @property
    def _prefers_saved_weights(self) -> bool:
        """Whether this site's own discriminator suits it better than that of a peer in a run in progress."""
        return self.sectors.is_used or not self.has_joined

    def restore_discriminator(self, state: State) -> None:
        if self._prefers_saved_weights:
            self._discriminator.load_state_dict(state)
            self._sharing.load_state_dict(None)

    def state_dict(self) -> State:
        return {
            **super().state_dict(),
            "generator": self._generator.state_dict(),
            "slices": self._waiting_state["slices"] if self._waiting_state else self._sharing.state_dict(),
            "site_overflow": self._updates.overflow,
            "average": self._waiting_state["average"] if self._waiting_state else self._mean.state_dict(),
            "retired": self._retired_state,
        }

    def load_state_dict(self, state: State) -> None:
        self.models.load_state_dict(state, load_weights=self._prefers_saved_weights)
        self._generator.load_state_dict(state["generator"])
        self._updates.overflow = state["site_overflow"]
        self._retired_state = state["retired"]
        self._constants.has_own_values |= bool(self.sectors.weights)
        if self.has_joined or not self.options.is_lock_step:  # the sites are in different rounds
            self._sharing.load_state_dict(None)
        elif self.is_main_a_site and not self._main_has_data:
            self._waiting_state = state
        else:
            self._load_sharing(state)

    def _load_sharing(self, state: State) -> None:
        self._waiting_state = None
        self._sharing.load_state_dict(state["slices"])
        self._mean.load_state_dict(state["average"])

    def stats(self) -> dict[str, Any]:
        stats = self._links.stats(self._nodes)
        return {**stats, "lag": self._tuning.lag, "gossip_every": self._tuning.gossip_every}

    def _release_discriminator(self) -> None:
        self._sharing.close()
        self.norm.remove()
        self._blended_norms.remove()
        for hook in self._hooks:
            hook.remove()

    def close(self, *, failed: bool) -> None:
        """After a clean end it waits until rank 0 has ended too."""
        self._release_discriminator()
        # If the others expect it in an epoch, they go on only when it hangs up.
        is_awaited = self._awaits_start or (self.has_joined and self._hello is None)
        if not failed and not is_awaited:
            with suppress(PeerError):
                self._uplink.send(protocol.Close())
                self._uplink.receive()
        self._links.close()
        self._cluster.close(finished=not failed and not is_awaited)
