"""The G-Node of a pipeline: it takes the feedback of one step, and sends the samples of a later one."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from statistics import fmean
from typing import cast

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.role import LOG, MAIN_RANK, Progress, Role
from dance.gan.attached.base.rules import (
    describe_interval,
)
from dance.gan.attached.base.stats import RankStats
from dance.gan.attached.cluster.groups import PipelineStatus, check_main_is_present, find_run_status
from dance.gan.attached.diagnostics.habits import warn_about_unused_loader
from dance.gan.attached.g_node.epoch_planner import EpochPlanner
from dance.gan.attached.g_node.turns import TurnOrder
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.methods.pipelined_ac_gan.generator import LookAheadGenerator, LookAheadState
from dance.gan.attached.methods.pipelined_ac_gan.mailboxes import Mailboxes
from dance.gan.attached.methods.pipelined_ac_gan.messages import (
    Delivery,
    EpochEnd,
    EpochStart,
    Excuse,
    Farewell,
    Hello,
    Overtaken,
    SiteMessage,
    StepReport,
    expect,
)
from dance.gan.attached.methods.pipelined_ac_gan.tuner import Tuner
from dance.gan.attached.methods.pipelined_ac_gan.watches import StallWatch, TurnWatch
from dance.gan.attached.methods.spec import RankSetup
from dance.gan.attached.protocol.noise_division import DivisionHub
from dance.gan.attached.protocol.requests import (
    Close,
)

_CATCH_UP_S = 10.0  # a site that is silent for longer may wait for rank 0 in a collective of the script


class PipelinedGNodeState(ModelState, LookAheadState):
    """The saved state of a `PipelinedGNode`."""


@dataclass(frozen=True)
class _Flight:
    """The replies of one step, whose reports are outstanding."""

    step: int  # of their samples; for `EpochStart`, the one before the first
    lag: int  # that they have announced
    has_samples: bool
    sites: set[int]  # that owe a report
    sampled_sites: Collection[int] = ()

    @property
    def last_order_step(self) -> int:
        """For which the reports will have inputs."""
        return self.step + 1 + self.lag


class PipelinedGNode(Role):
    takes_data = False

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup.generators, setup.progress)
        self._cluster = setup.cluster
        self._links = links
        self._has_main_site = setup.options.main_has_data
        self._options = setup.options
        self._stalls = StallWatch()
        self._turns = TurnWatch()
        self._flights: deque[_Flight] = deque()
        self._patience_s: float | None = None  # until all sites of a group have agreed on their epoch
        self.generator = LookAheadGenerator(setup.generators, setup.options)
        self.mailboxes = Mailboxes(links, setup.cluster, self.generator, self._check_stall)
        self._tuner = Tuner(setup, links)
        self._division = DivisionHub()
        self._epochs = EpochPlanner(self, TurnOrder(extra_steps=0), self._division)
        self._first_step = 0  # of this epoch in this group
        self._next_step = 0  # whose samples are the next to be sent, or with which the last epoch has ended
        self._return_steps: dict[int, int] = {}  # the first with samples, for sites that were late
        self._is_closing = False

    def begin_epoch(self, length: int, weight: float) -> None:
        """Serves the sites for a whole epoch."""
        if weight:
            warn_about_unused_loader()
        if self.is_behind_run:
            return
        self.move_to(self.progress)
        with self.mailboxes.standby.pause():
            while self._cluster.run(self._serve_in_epoch):
                pass

    def _serve_in_epoch(self) -> bool:
        if self._epochs.ended_epochs == self.progress.epoch:
            return self.serve()
        if not self.is_behind_run:
            self.drain()
        return False

    def serve(self) -> bool:
        """Answers the next message of all sites; returns False if the scripts of all have ended."""
        messages = self._collect_messages()
        if not self._is_closing:
            self._cluster.check_membership()
        self._stalls.record_round()
        with defer_interrupt():
            if self._flights:
                self.mailboxes.pop(messages)
                self._run_round(
                    {site: expect(StepReport, message, site) for site, message in messages.items()}
                )
            elif all(isinstance(message, Close) for message in messages.values()):
                return False
            else:
                self._answer_hellos(messages)
        self._stalls.restart_clock()  # a long pass, as for compiling, is no site's fault
        return True

    def _collect_messages(self) -> dict[int, SiteMessage]:
        """Waits for the sites whose turn it is, and excuses those that are late."""
        if self._is_closing and not self._flights:
            return self.mailboxes.wait_for(self.mailboxes.queues, patience_s=None)
        sites = [
            site
            for site in self.mailboxes.present_sites
            if not self._flights or site in self._flights[0].sites
        ]
        messages = self.mailboxes.wait_for(sites, self._patience_s)
        for site in sites:
            if site not in messages:
                self._excuse(site)
        return messages

    def _excuse(self, site: int) -> None:
        LOG.warning(
            f"dance.gan: site {site} is over {self._patience_s:g} s late in step {self.progress.step}; "
            "the others go on without it"
        )
        self.mailboxes.absent_sites.add(site)
        self.generator.free_graphs([site])
        for flight in self._flights:
            flight.sites.discard(site)
        if self._epochs.until_step is not None:  # otherwise its next message is a hello in any case
            self.mailboxes.send({site: Excuse()})

    def _readmit_sites(self) -> None:
        """Lets late sites that have said hello join the latest flight, with a start in place of samples."""
        for site in sorted(self.mailboxes.absent_sites):
            hello = next(iter(self.mailboxes.queues[site]), None)
            if not isinstance(hello, Hello):
                continue
            self.mailboxes.pop([site])
            if hello.epoch < self._epochs.ended_epochs:
                self.mailboxes.send({site: Overtaken(self._epochs.ended_epochs, self._first_step)})
                continue
            LOG.warning(f"dance.gan: site {site} has caught up in step {self._next_step}")
            self.mailboxes.absent_sites.remove(site)
            *earlier_flights, flight = self._flights
            order_step = 1 + max([flight.step, *(earlier.last_order_step for earlier in earlier_flights)])
            plan = self._epochs.plan({site: hello.begin}, {site: hello.epoch}, len(self.mailboxes.queues))
            self.mailboxes.send(
                {site: EpochStart(plan, flight.step + 1, order_step, self._tuner.tune(site), None)}
            )
            flight.sites.add(site)
            self._return_steps[site] = order_step

    def _check_stall(self) -> None:
        """Runs in the standby thread. If rank 0 waits for nobody within an epoch, it is stuck itself."""
        site = self._links.awaited_peer or next(iter(self.mailboxes.awaited_sites), MAIN_RANK)
        if site != MAIN_RANK or self._flights:
            self._stalls.check(site)

    def _run_round(self, reports: Mapping[int, StepReport]) -> None:
        """Updates the generator on the feedback of one step, and fills the pipeline again."""
        start_s = time.monotonic()
        flight = self._flights.popleft()
        self._read_counters(reports)
        if flight.has_samples:
            self._turns.check(reports, flight.sampled_sites)
            self.missed_steps.update(
                site
                for site in self.mailboxes.queues
                if site not in reports
                or reports[site].has_lost_feedback
                or flight.step < self._return_steps.get(site, 0)
            )
            if any(report.end_step is None or report.end_step > flight.step for report in reports.values()):
                self.generator.count_batch()
            self.generator.update(reports, self._division.weights, self._epochs.loader_lengths)
        self.progress.step = flight.step + 1

        end_steps = [report.end_step for report in reports.values() if report.end_step is not None]
        first_new_step = self._next_step
        while self._epochs.until_step is not None and self._next_step <= flight.last_order_step:
            if len(end_steps) == len(reports) and self._next_step >= max(end_steps, default=0):
                self._end_epoch(max([self._first_step, *end_steps]))
            else:
                self._deliver_samples(reports)
        if self._epochs.until_step is not None and self._next_step > first_new_step:
            self._readmit_sites()
        if flight.has_samples and reports:
            self._tuner.limit_lag(self.generator.memory.max_lag)
            self._tuner.record_round(reports, time.monotonic() - start_s)

    def _deliver_samples(self, reports: Mapping[int, StepReport]) -> None:
        step = self._next_step
        calls = {site: report.calls[step] for site, report in reports.items() if step in report.calls}
        results = self.generator.generate(calls, steps_ahead=len(self._flights))
        overflow = self.generator.take_overflow()
        deliveries = {}
        for site in self.mailboxes.present_sites:
            failure = self.generator.failures.pop(site)
            division = self._division.take_division(site, reports)
            deliveries[site] = Delivery(
                results.get(site), failure, overflow, self._tuner.tune(site), division
            )
        self.mailboxes.send(deliveries)
        self._tuner.record_samples(results)
        self._flights.append(
            _Flight(step, self._tuner.lag, has_samples=True, sites=set(deliveries), sampled_sites=list(calls))
        )
        self._next_step += 1

    def _read_counters(self, reports: Mapping[int, StepReport]) -> None:
        for site, report in reports.items():
            self.site_waits[site] = report.wait_ms / 1000
            self.sectors.is_used = self.sectors.is_used or report.uses_sectors
            if report.labels is not None:
                self._division.add_labels(site, report.labels)
        self._division.regroup()
        self._tuner.follow_noise(self.sectors)

    def _answer_hellos(self, messages: Mapping[int, SiteMessage]) -> None:
        """Starts an epoch, unless the script of some rank has ended."""
        ended_sites = [site for site, message in messages.items() if isinstance(message, Close)]
        hellos = {site: expect(Hello, messages[site], site) for site in messages if site not in ended_sites}
        self.mailboxes.pop(hellos)
        if self._is_closing:
            self.mailboxes.send(dict.fromkeys(hellos, Farewell()))
        elif ended_sites:
            self.mailboxes.send(dict.fromkeys(ended_sites, Farewell()))
            raise PeerError(f"attach: the script of site {ended_sites[0]} has ended; all need as many epochs")
        else:
            self._start_epoch(hellos)

    def _start_epoch(self, hellos: Mapping[int, Hello]) -> None:
        self._patience_s = self._options.patience_s
        begins = {site: hello.begin for site, hello in hellos.items()}
        epochs = {site: hello.epoch for site, hello in hellos.items()}
        plan = self._epochs.plan(begins, epochs, len(hellos), self.mailboxes.absent_sites)
        self._return_steps.clear()
        if plan.resume_at is None:
            first_step = min(begin.step for begin in begins.values())
            if self._options.patience_s is not None:  # a late site must not take the others back
                first_step = max(first_step, self.progress.step)
            self.progress.step = first_step
        self._first_step = self.progress.step
        self._next_step = self.progress.step
        starts = {}
        for site in hellos:
            division = self._division.take_division(site, hellos)
            starts[site] = EpochStart(
                plan, self._next_step, self._next_step, self._tuner.tune(site), division
            )
        self.mailboxes.send(starts)
        self._flights.append(
            _Flight(self._next_step - 1, self._tuner.lag, has_samples=False, sites=set(hellos))
        )

    def _end_epoch(self, step: int) -> None:
        self._epochs.end()
        self._next_step = step  # after a `break` that is before the samples on their way
        self.mailboxes.send(dict.fromkeys(self.mailboxes.present_sites, EpochEnd(step)))

    def drain(self) -> None:
        """Applies the last feedback of an epoch."""
        while self._flights:
            self.serve()
        self.generator.apply_leftovers(self._division.weights)
        self.progress.step = self._next_step

    def catch_up(self, step: int) -> None:
        """Applies the feedback of the steps before ``step``, unless a site stays silent."""
        while self._flights and self._flights[0].step < step and self.mailboxes.poll_all(_CATCH_UP_S):
            self.serve()
        self.generator.apply_leftovers(self._division.weights)

    def move_to(self, progress: Progress) -> None:
        """Adopts the ``progress`` with which the script of rank 0 begins an epoch."""
        self._stalls.record_round()
        self.progress.epoch = progress.epoch
        self.progress.step = progress.step
        self._epochs.ended_epochs = progress.epoch

    def status(self) -> PipelineStatus:
        has_ended_epoch = self._epochs.ended_epochs > self.progress.epoch
        step = self._next_step if has_ended_epoch else self.progress.step
        return {
            "round": step,
            "epoch": max(self._epochs.ended_epochs, self.progress.epoch),
            "until_step": self._epochs.until_step,
        }

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group. The sites order their samples again; feedback on its way is lost."""
        self._links.close()
        check_main_is_present(roster, may_restart=self._options.outlives_hub)
        if roster.statuses and MAIN_RANK not in roster.statuses:
            self._join_run(find_run_status(roster))
        self._patience_s = None
        self._stalls.record_round()
        self._flights.clear()
        self.generator.free_graphs(self.mailboxes.queues)
        for site in roster.joined:
            self.generator.failures.pop(site)  # it may be of an earlier process
        self._tuner.restart()
        self.mailboxes.connect(roster, roster.nodes if self._has_main_site else roster.nodes[1:])

    def _join_run(self, status: PipelineStatus) -> None:
        """Takes the place of a G-Node that has died, at the step that the sites have reached."""
        if status["round"] == 0:
            return
        self.has_joined = True
        self.run_epoch = status["epoch"]
        self.move_to(Progress(status["epoch"], status["round"]))
        self._epochs.until_step = status["until_step"]

    def state_dict(self) -> PipelinedGNodeState:
        return {**super().state_dict(), **self.generator.state_dict()}

    def load_state_dict(self, state: ModelState) -> None:
        super().load_state_dict(state)
        self.generator.load_state_dict(cast(PipelinedGNodeState, state))

    def describe_choices(self) -> list[str]:
        wait_s = fmean(self.site_waits.values() or [0.0])
        gossip = describe_interval(self._tuner.gossip_every)
        return [
            f"lag {self._tuner.lag}",
            f"each weight gossiped {gossip}",
            f"a site has waited {wait_s:.1f} s",
        ]

    def stats(self) -> RankStats:
        stats = self._links.stats((MAIN_RANK, *self.mailboxes.peers))
        return {
            **stats,
            "lag": self._tuner.lag,
            "gossip_every": self._tuner.gossip_every,
            "site_wait_s": dict(self.site_waits),
        }

    def close(self, *, failed: bool) -> None:
        """Unless the script has ``failed``, it first serves the sites until theirs have ended."""
        self.mailboxes.standby.stop()
        self.mailboxes.queues.pop(MAIN_RANK, None)
        self._has_main_site = False
        self._is_closing = True
        if not failed:
            self._cluster.end_run(self._serve_to_end)
        self._links.close()
        self._cluster.close(finished=not failed)

    def _serve_to_end(self) -> None:
        while self.serve():
            pass
        self.mailboxes.send(dict.fromkeys(self.mailboxes.peers, Farewell()))
        for site in self.mailboxes.peers:
            with suppress(PeerError):  # it hangs up when it has its answer
                self._links.receive(site)
