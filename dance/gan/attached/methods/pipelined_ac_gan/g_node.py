"""The G-Node of a pipeline: it takes the feedback of one step, and sends the samples of a later one."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from statistics import fmean
from typing import cast

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.role import MAIN_RANK, Progress, Role
from dance.gan.attached.base.rules import (
    describe_interval,
)
from dance.gan.attached.base.stats import RankStats
from dance.gan.attached.cluster.groups import MainStatus, check_main_is_present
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
    Farewell,
    Hello,
    SiteMessage,
    StepReport,
    expect,
)
from dance.gan.attached.methods.pipelined_ac_gan.tuner import Tuner
from dance.gan.attached.methods.pipelined_ac_gan.tuning import (
    get_max_lag,
)
from dance.gan.attached.methods.spec import RankSetup
from dance.gan.attached.protocol.noise_division import DivisionHub
from dance.gan.attached.protocol.requests import (
    Close,
)

_PATIENCE_S = 10.0  # a site that is silent for longer may wait for rank 0 in a collective of the script


class PipelinedGNodeState(ModelState, LookAheadState):
    """The saved state of a `PipelinedGNode`."""


@dataclass(frozen=True)
class _Flight:
    """Replies to all sites whose reports are outstanding."""

    step: int  # of their samples; for `EpochStart`, the one before the first
    lag: int  # that they have announced
    has_samples: bool


class PipelinedGNode(Role):
    takes_data = False

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup.generators, setup.progress)
        self._cluster = setup.cluster
        self._links = links
        self._has_main_site = setup.options.main_has_data
        self.generator = LookAheadGenerator(setup.generators, get_max_lag(setup.options))
        self.mailboxes = Mailboxes(links, setup.cluster, self.generator)
        self._tuner = Tuner(setup, links)
        self._division = DivisionHub()
        self._epochs = EpochPlanner(self, TurnOrder(extra_steps=0), self._division)
        self._flights: deque[_Flight] = deque()
        self._first_step = 0  # of this epoch in this group
        self._next_step = 0  # whose samples are the next to be sent, or with which the last epoch has ended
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
        messages = self.mailboxes.wait_for_all()
        if not self._is_closing:
            self._cluster.check_membership()
        with defer_interrupt():
            if not self._flights:
                return self._start_epoch(messages)
            self.mailboxes.pop(messages)
            self._run_round({site: expect(StepReport, message, site) for site, message in messages.items()})
            return True

    def _run_round(self, reports: Mapping[int, StepReport]) -> None:
        """Updates the generator on the feedback of one step, and fills the pipeline again."""
        start_s = time.monotonic()
        flight = self._flights.popleft()
        self._read_counters(reports)
        if flight.has_samples:
            self.generator.update(reports, self._division.weights, self._epochs.loader_lengths)
        self.progress.step = flight.step + 1

        end_steps = [report.end_step for report in reports.values() if report.end_step is not None]
        while self._epochs.until_step is not None and self._next_step <= flight.step + 1 + flight.lag:
            if len(end_steps) == len(reports) and self._next_step >= max(end_steps, default=0):
                self._end_epoch(max([self._first_step, *end_steps]))
            else:
                self._deliver_samples(reports)
        if flight.has_samples and reports:
            self._tuner.record_round(reports, time.monotonic() - start_s)

    def _deliver_samples(self, reports: Mapping[int, StepReport]) -> None:
        step = self._next_step
        calls = {site: report.calls[step] for site, report in reports.items() if step in report.calls}
        results = self.generator.generate(calls, steps_ahead=len(self._flights))
        overflow = self.generator.take_overflow()
        deliveries = {}
        for site in reports:
            failure = self.generator.failures.pop(site)
            division = self._division.take_division(site, reports)
            deliveries[site] = Delivery(
                results.get(site), failure, overflow, self._tuner.tune(site), division
            )
        self.mailboxes.send(deliveries)
        self._tuner.record_samples(results)
        self._flights.append(_Flight(step, self._tuner.lag, has_samples=True))
        self._next_step += 1

    def _read_counters(self, reports: Mapping[int, StepReport]) -> None:
        for site, report in reports.items():
            self.site_waits[site] = report.wait_ms / 1000
            self.sectors.is_used = self.sectors.is_used or report.uses_sectors
            if report.labels is not None:
                self._division.add_labels(site, report.labels)
        self._division.regroup()
        self._tuner.follow_noise(self.sectors)

    def _start_epoch(self, messages: Mapping[int, SiteMessage]) -> bool:
        ended_sites = [site for site, message in messages.items() if isinstance(message, Close)]
        hellos = {site: expect(Hello, messages[site], site) for site in messages if site not in ended_sites}
        self.mailboxes.pop(hellos)
        if self._is_closing or not hellos:
            self.mailboxes.send(dict.fromkeys(hellos, Farewell()))
            return bool(hellos)
        if ended_sites:
            self.mailboxes.send(dict.fromkeys(ended_sites, Farewell()))
            raise PeerError(f"attach: the script of site {ended_sites[0]} has ended; all need as many epochs")
        begins = {site: hello.begin for site, hello in hellos.items()}
        plan = self._epochs.plan(begins, {site: hello.epoch for site, hello in hellos.items()}, len(hellos))
        if plan.resume_at is None:
            self.progress.step = min(begin.step for begin in begins.values())
        self._first_step = self.progress.step
        self._next_step = self.progress.step
        starts = {}
        for site in hellos:
            division = self._division.take_division(site, hellos)
            starts[site] = EpochStart(plan, self._next_step, self._tuner.tune(site), division)
        self.mailboxes.send(starts)
        self._flights.append(_Flight(self._next_step - 1, self._tuner.lag, has_samples=False))
        return True

    def _end_epoch(self, step: int) -> None:
        self._epochs.end()
        self._next_step = step  # after a `break` that is before the samples on their way
        self.mailboxes.send(dict.fromkeys(self.mailboxes.queues, EpochEnd(step)))

    def drain(self) -> None:
        """Applies the last feedback of an epoch."""
        while self._flights:
            self.serve()
        self.progress.step = self._next_step

    def catch_up(self, step: int) -> None:
        """Applies the feedback of the steps before ``step``, unless a site stays silent."""
        while self._flights and self._flights[0].step < step and self.mailboxes.poll_all(_PATIENCE_S):
            self.serve()

    def move_to(self, progress: Progress) -> None:
        """Adopts the ``progress`` with which the script of rank 0 begins an epoch."""
        self.progress.epoch = progress.epoch
        self.progress.step = progress.step
        self._epochs.ended_epochs = progress.epoch

    def status(self) -> MainStatus:
        has_ended_epoch = self._epochs.ended_epochs > self.progress.epoch
        step = self._next_step if has_ended_epoch else self.progress.step
        return {"round": step, "epoch": max(self._epochs.ended_epochs, self.progress.epoch)}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group. The sites order their samples again; feedback on its way is lost."""
        self._links.close()
        check_main_is_present(roster)
        self._flights.clear()
        self.generator.free_graphs(self.mailboxes.queues)
        for site in roster.joined:
            self.generator.failures.pop(site)  # it may be of an earlier process
        self._tuner.restart()
        self.mailboxes.connect(roster, roster.nodes if self._has_main_site else roster.nodes[1:])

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
