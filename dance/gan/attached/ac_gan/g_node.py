"""The G-Node: it takes the feedback of one step, and sends the samples of a later one."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.epoch_planner import EpochPlanner
from dance.gan.attached.ac_gan.flights import Flight, Flights, Standing, decide
from dance.gan.attached.ac_gan.generator import Attendees, LookAheadGenerator
from dance.gan.attached.ac_gan.mailboxes import Mailboxes
from dance.gan.attached.ac_gan.noise_division import DivisionHub
from dance.gan.attached.ac_gan.questions import Questions
from dance.gan.attached.ac_gan.sharing.mean import average
from dance.gan.attached.ac_gan.standby import StallWatch
from dance.gan.attached.ac_gan.tuner import Tuner
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.role import LOG, MAIN_RANK, Progress, Role
from dance.gan.attached.cluster.groups import RunStatus, check_main_is_present, find_run_status
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links

_CATCH_UP_S = 10.0  # a site that is silent for longer may wait for rank 0 in a collective of the script
_WAITING_STEPS = 20  # for which a question keeps an automatic lag at 0, since it waits at any lag


class GNode(Role):
    takes_data = False

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup.generators, setup.options, setup.progress)
        self._cluster = setup.cluster
        self._links = links
        self._discriminators = setup.discriminators
        self._has_main_site = False
        self._stalls = StallWatch()
        self._flights = Flights()
        self._round_start_s = time.monotonic()
        self._patience_s: float | None = None  # until all sites of a group have agreed on their epoch
        self.generator = LookAheadGenerator(setup.generators, setup.options, setup.progress)
        self.lasting_rules = {"joining": self.generator.joining}
        self.mailboxes = Mailboxes(links, setup.cluster, self.generator, self._check_stall)
        self._tuner = Tuner(setup, links)
        self._division = DivisionHub()
        self._epochs = EpochPlanner(self, self._division)
        self._questions = Questions(self.generator, self.mailboxes, self._generate_now)
        self._questions_s = 0.0  # spent on them in this round
        self._last_query_step = -math.inf
        self._direct_sites: set[int] = set()
        self._first_step = 0  # of this epoch in this group
        self._end_step = 0  # of the last epoch that has ended
        self._is_closing = False
        self._waits_s: dict[int, float] = {}  # of each site for the others; the slowest one waits least

    def admit_main(self) -> None:
        """Also serves rank 0 from now on."""
        self._has_main_site = True
        self.mailboxes.queues = {MAIN_RANK: deque(), **self.mailboxes.queues}
        self.generator.admit_main()

    def begin_epoch(self, length: int, weight: float) -> None:
        """Serves the sites for a whole epoch."""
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
        is_round = bool(self._flights)
        if self._answer_lone_call():
            return True
        messages = self._collect_messages()
        if is_round and not messages:  # the last sites of an epoch were excused
            return True
        if not self._is_closing:
            self._cluster.check_membership()
        self._stalls.record_round()
        with defer_interrupt():
            if is_round:
                self._serve_step(messages)
            elif all(isinstance(message, protocol.Close) for message in messages.values()):
                return False
            else:
                self._answer_hellos(messages)
            self.mailboxes.answer_waiting(messages)
        self._stalls.restart_clock()  # a long pass, as for compiling, is no site's fault
        return True

    def _answer_lone_call(self) -> bool:
        """Answers a call of rank 0 that no other site may make, if one of them stays silent."""
        queue = self.mailboxes.queues.get(MAIN_RANK)
        question = queue[-1] if queue else None
        if not isinstance(question, protocol.Question) or not question.may_be_alone or question.query is None:
            return False
        if self.mailboxes.poll_all(self._flights.find_due(), _CATCH_UP_S):
            return False
        self.mailboxes.answer_aside(MAIN_RANK, question)
        return True

    def _collect_messages(self) -> dict[int, protocol.SiteMessage]:
        """Waits for the sites whose turn it is, and excuses those that are too late."""
        due = self._flights.find_due()
        is_last_wait = self._is_closing and not due
        sites = list(self.mailboxes.queues if is_last_wait else due or self.mailboxes.present_sites)
        if is_last_wait or self.options.is_lock_step:
            self.mailboxes.wait_for_all(sites)
            return self.mailboxes.peek(sites)
        # Sites that have ended the epoch count towards the quorum against one that is late.
        done_sites = [site for site, lane in self._flights.lanes.items() if due and not lane.flights]
        standings = dict.fromkeys([*sites, *done_sites], Standing())
        for site, flight in due.items():
            step_s = self._tuner.estimate_step_s(site) if flight.has_samples else None
            standings[site] = Standing(self._flights.lanes[site].missed_steps, step_s)
        extra_steps = self.options.extra_steps if due and self._is_in_epoch(self._flights.step) else 0
        arrivals_s = dict.fromkeys(done_sites, 0.0)
        while True:
            messages = self.mailboxes.peek(sites)
            for site in messages:
                arrivals_s.setdefault(site, time.monotonic() - self._round_start_s)
            # A call is no update, so the bound on the steps without a site need not hold it up.
            has_spare_step = extra_steps > 0 and any(map(_begins_with_call, messages.values()))
            decision = decide(standings, arrivals_s, extra_steps + has_spare_step, self._patience_s)
            if not self.mailboxes.wait_for_any(sites, self._round_start_s + decision.deadline_s):
                break
        for site in decision.excused_sites:
            self._excuse(site)
        return self.mailboxes.peek(arrivals_s.keys() - done_sites)

    def _is_in_epoch(self, step: int) -> bool:
        return self._first_step <= step and (self._epochs.until_step is not None or step < self._end_step)

    def _excuse(self, site: int) -> None:
        LOG.warning(
            f"dance.gan: site {site} is over {self._patience_s:g} s late in step {self.progress.step}; "
            "the others go on without it"
        )
        self.mailboxes.absent_sites.add(site)
        self.generator.free_graphs(site)
        lane = self._flights.lanes.pop(site, None)
        # Otherwise its next message is a hello in any case.
        if lane is not None and lane.is_open:
            self.mailboxes.send({site: protocol.Excuse()})

    def _readmit_sites(self) -> None:
        """Lets late sites that have said hello begin after the latest flight."""
        for site in sorted(self.mailboxes.absent_sites):
            hello = next(iter(self.mailboxes.queues[site]), None)
            if not isinstance(hello, protocol.Hello):
                continue
            self.mailboxes.pop([site])
            if hello.epoch < self._epochs.ended_epochs:
                self.mailboxes.send({site: protocol.Overtaken(self._epochs.ended_epochs, self._first_step)})
                continue
            step = 1 + max(self._flights.step, *(lane.last_step for lane in self._flights.lanes.values()))
            LOG.warning(f"dance.gan: site {site} has caught up in step {step}")
            self.mailboxes.absent_sites.remove(site)
            self._follow_loops({site: hello})
            plan = self._epochs.plan({site: hello}, len(self.mailboxes.queues))
            self._send_starts({site: protocol.EpochStart(plan, step, self._tuner.tune(site), None)})

    def _follow_loops(self, hellos: Mapping[int, protocol.Hello]) -> None:
        self._direct_sites.update(site for site, hello in hellos.items() if hello.is_direct and hello.weight)
        self.mailboxes.ordered_sites = self._direct_sites if self.options.is_lock_step else ()
        self._tuner.follow_loops(is_direct=bool(self._direct_sites))

    def _send_starts(self, starts: Mapping[int, protocol.EpochStart]) -> None:
        self.mailboxes.send(starts)
        for site, start in starts.items():
            self._flights.add(site, Flight(start.first_step - 1, start.tuning.lag, is_start=True))

    def _check_stall(self) -> None:
        """Runs in the standby thread. If rank 0 waits for nobody within an epoch, it is stuck itself."""
        site = self._links.awaited_peer or next(iter(self.mailboxes.awaited_sites), MAIN_RANK)
        if site != MAIN_RANK or self._flights:
            self._stalls.check(site)

    def _serve_step(self, messages: Mapping[int, protocol.SiteMessage]) -> None:
        """Ends a round if all ``messages`` are reports, and otherwise goes as far as the questions need."""
        questions = protocol.narrow(messages, protocol.Question)
        others = (site for site in messages if site not in questions)
        reports = {site: protocol.expect(protocol.StepReport, messages[site], site) for site in others}
        if not questions:
            self.mailboxes.pop(reports)
            self._run_round(reports)
            return
        start_s = time.monotonic()
        step = self._flights.step
        if not all(isinstance(question.query, protocol.Meeting | None) for question in questions.values()):
            self._last_query_step = step
        steps = {site: questions.get(site) or reports[site] for site in messages}
        self.generator.count_batch(step)
        self._questions.serve(steps, self._list_attendees(step, steps, self._flights.find_due()))
        self._questions_s += time.monotonic() - start_s

    def _generate_now(self, calls: Mapping[int, protocol.Call]) -> dict[int, protocol.CallResult | None]:
        absent_sites = () if self.options.is_lock_step else self._flights.lanes.keys() - calls
        return self.generator.generate(calls, 0, absent_sites, self._list_slow_sites(calls))

    def _list_slow_sites(self, sites: Collection[int]) -> list[int]:
        """Returns those whose late feedback would need a second backward pass over a joint batch."""
        parts_slow_sites = self.options.independent_samples and not self.options.is_lock_step
        return [site for site in sites if parts_slow_sites and self._tuner.is_slow(site)]

    def _run_round(self, reports: Mapping[int, protocol.StepReport]) -> None:
        """Updates the generator on the feedback that has arrived, and fills those sites' pipelines again."""
        self._round_start_s = time.monotonic()
        step = self._flights.step
        due = self._flights.find_due()
        landed = self._flights.land(reports)
        self._tuner.follow_sites(self._flights.list_training_sites(), len(self.mailboxes.queues))
        self._read_counters(reports)
        if step >= self._first_step:
            self._count_feedback(step, reports, landed)
            self._update(step, reports, due)
        self._questions.end_round(due, reports)
        self.progress.step = (
            step + 1 if step < self._first_step or self._is_in_epoch(step) else self._end_step
        )
        self._refill(reports, landed)
        if self._epochs.until_step is not None:
            self._readmit_sites()
        has_queries = step < self._last_query_step + _WAITING_STEPS
        self._tuner.limit_lag(0 if has_queries else self.generator.memory.max_lag)
        sampled = {site: report for site, report in reports.items() if landed[site].has_samples}
        self._tuner.record_round(sampled, time.monotonic() - self._round_start_s + self._questions_s)
        self._questions_s = 0.0

    def _count_feedback(
        self, step: int, reports: Mapping[int, protocol.StepReport], landed: Mapping[int, Flight]
    ) -> None:
        if self._is_in_epoch(step):
            self.missed_steps.update(self.mailboxes.queues.keys())
        for site, flight in landed.items():
            if self._is_in_epoch(flight.step) and not flight.is_start and not reports[site].has_lost_feedback:
                self.missed_steps[site] -= 1

    def _update(
        self, step: int, reports: Mapping[int, protocol.StepReport], due: Mapping[int, Flight]
    ) -> None:
        if any(
            report.end_step is None or report.end_step > due[site].step for site, report in reports.items()
        ):
            self.generator.count_batch(step)
        self.generator.update(reports, self._list_attendees(step, reports, due))

    def _list_attendees(self, step: int, sites: Collection[int], due: Mapping[int, Flight]) -> Attendees:
        sampled_sites = [site for site, flight in due.items() if flight.has_samples]
        expected_sites = sampled_sites if self._is_in_epoch(step) else self._flights.list_training_sites()
        timely_sites = [site for site in sites if due[site].step >= step]
        return Attendees(
            weights=self._division.weights,
            loader_lengths=self._epochs.loader_lengths,
            expected_sites=expected_sites if self.options.extra_steps else (),
            timely_sites=timely_sites,
            training_sites=[site for site in timely_sites if site in sampled_sites],
            held_sites=self._questions.held_sites,
            period=self._flights.period,
        )

    def _refill(self, reports: Mapping[int, protocol.StepReport], landed: Mapping[int, Flight]) -> None:
        """Gives each site that has reported ``lag + 1`` flights, or else the end of its epoch."""
        lanes = self._flights.lanes
        for position in range(1 + max(flight.lag for flight in landed.values())):
            calls = {
                site: reports[site].calls.get(flight.step + 1 + position)
                for site, flight in landed.items()
                if lanes[site].is_open and len(lanes[site].flights) == position <= flight.lag
            }
            if not calls:
                continue
            end_step = self._find_end_step()
            if end_step is not None and self._flights.step + position >= end_step:
                self._end_epoch(calls, end_step)
            else:
                self._deliver_samples(calls, position)

    def _find_end_step(self) -> int | None:
        planned_end = self._epochs.until_step
        if planned_end is None:  # the epoch has ended for other sites
            return self._end_step
        is_slow = self._tuner.is_slow if self.options.extra_steps else None
        return self._flights.find_end_step(
            self._first_step, planned_end, self._epochs.loader_lengths, is_slow
        )

    def _deliver_samples(self, calls: Mapping[int, protocol.Call | None], position: int) -> None:
        results = self.generator.generate(
            {site: call for site, call in calls.items() if call is not None},
            steps_ahead=position,
            other_sites=self._flights.lanes.keys() - calls,
            slow_sites=self._list_slow_sites(calls),
        )
        overflow = self.generator.take_overflow()
        deliveries = {}
        for site in calls:
            step = self._flights.choose_step(site)
            is_direct = site in self._direct_sites
            failure = None if is_direct else self.generator.failures.pop(site)  # it comes with an answer
            division = self._division.take_division(site)
            tuning = self._tuner.tune(site)
            deliveries[site] = protocol.Delivery(step, results.get(site), failure, overflow, tuning, division)
            has_samples = site in results or (is_direct and self._flights.lanes[site].has_orders)
            self._flights.add(site, Flight(step, tuning.lag, has_samples=has_samples))
        self.mailboxes.send(deliveries)

    def _read_counters(self, reports: Mapping[int, protocol.StepReport]) -> None:
        for site, report in reports.items():
            self._waits_s[site] = report.wait_ms / 1000
            self.sectors.is_used = self.sectors.is_used or report.uses_sectors
            if report.labels is not None:
                self._division.add_labels(site, report.labels)
        self._division.regroup()
        if summaries := {site: report.summary for site, report in reports.items() if report.summary}:
            numel = sum(parameter.numel() for parameter in self._discriminators.trained_parameters())
            mean, statistics = average(summaries, self._division.weights, numel, self.progress.step)
            weights = self._links.pack(mean, self.mailboxes.peers)
            self.mailboxes.broadcast(protocol.Summary(weights, statistics))
        self._tuner.follow_noise(self.sectors)

    def _answer_hellos(self, messages: Mapping[int, protocol.SiteMessage]) -> None:
        """Starts an epoch, unless the script of some rank has ended."""
        ended_sites = [site for site, message in messages.items() if isinstance(message, protocol.Close)]
        others = (site for site in messages if site not in ended_sites)
        hellos = {site: protocol.expect(protocol.Hello, messages[site], site) for site in others}
        self.mailboxes.pop(hellos)
        if self._is_closing:
            self.mailboxes.send(dict.fromkeys(hellos, protocol.Farewell()))
        elif ended_sites:
            self.mailboxes.send(dict.fromkeys(ended_sites, protocol.Farewell()))
            raise PeerError(f"attach: the script of site {ended_sites[0]} has ended; all need as many epochs")
        else:
            self._start_epoch(hellos)

    def _start_epoch(self, hellos: Mapping[int, protocol.Hello]) -> None:
        self._patience_s = self.options.patience_s
        plan = self._epochs.plan(hellos, len(hellos), self.mailboxes.absent_sites)
        self._direct_sites.clear()
        self._follow_loops(hellos)
        has_orders = any(hello.weight and not hello.is_direct for hello in hellos.values())
        self.generator.begin_epoch(has_versions=has_orders or not self.options.is_lock_step)
        if plan.resume_at is None:
            first_step = min(hello.step for hello in hellos.values())
            if not self.options.is_lock_step:  # a late site must not take the others back
                first_step = max(first_step, self.progress.step)
            self.progress.step = first_step
        self._first_step = self.progress.step
        self._end_step = self._first_step
        self._flights.step = self._first_step - 1
        starts = {}
        for site in hellos:
            division = self._division.take_division(site)
            starts[site] = protocol.EpochStart(plan, self._first_step, self._tuner.tune(site), division)
        self._send_starts(starts)

    def _end_epoch(self, sites: Collection[int], step: int) -> None:
        if self._epochs.until_step is not None:
            self._epochs.end()
        self._end_step = step  # after a `break` that is before the samples on their way
        for site in sites:
            self._flights.lanes[site].is_open = False
        self.mailboxes.send(dict.fromkeys(sites, protocol.EpochEnd(step)))

    def drain(self) -> None:
        """Applies the last feedback of an epoch."""
        while self._flights:
            self.serve()
        self.generator.apply_leftovers(self._division.weights)
        self.progress.step = self._end_step

    def catch_up(self, step: int) -> None:
        """Applies the feedback of the steps before ``step``, unless a site stays silent."""
        while self._flights and self._flights.step < step:
            if not self.mailboxes.poll_all(self._flights.find_due(), _CATCH_UP_S):
                break
            self.serve()
        self.generator.apply_leftovers(self._division.weights)

    def move_to(self, progress: Progress) -> None:
        """Adopts the ``progress`` with which the script of rank 0 begins an epoch."""
        self._stalls.record_round()
        self.progress.epoch = progress.epoch
        self.progress.step = progress.step
        self._epochs.ended_epochs = progress.epoch

    def status(self) -> RunStatus:
        has_ended_epoch = self._epochs.ended_epochs > self.progress.epoch
        step = self._end_step if has_ended_epoch else self.progress.step
        return {
            "round": step,
            "epoch": max(self._epochs.ended_epochs, self.progress.epoch),
            "until_step": self._epochs.until_step,
        }

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group. The sites order their samples again; feedback on its way is lost."""
        self._links.close()
        check_main_is_present(roster, may_restart=self.options.outlives_hub)
        if roster.statuses and MAIN_RANK not in roster.statuses:
            self._join_run(find_run_status(roster))
        self._patience_s = None
        self._stalls.record_round()
        self._flights.lanes.clear()
        for site in self.mailboxes.queues:
            self.generator.free_graphs(site)
        for site in roster.joined:
            self.generator.failures.pop(site)  # it may be of an earlier process
        self._tuner.restart()
        self.mailboxes.connect(roster, roster.nodes if self._has_main_site else roster.nodes[1:])

    def _join_run(self, status: RunStatus) -> None:
        """Takes the place of a G-Node that has died, at the step that the sites have reached."""
        if status["round"] == 0:
            return
        self.has_joined = True
        self.run_epoch = status["epoch"]
        self.move_to(Progress(status["epoch"], status["round"]))
        self._epochs.until_step = status["until_step"]

    def state_dict(self) -> State:
        return {**super().state_dict(), **self.generator.state_dict()}

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        self.generator.load_state_dict(state)

    def stats(self) -> dict[str, Any]:
        return {
            **self._links.stats((MAIN_RANK, *self.mailboxes.peers)),
            "lag": self._tuner.lag,
            "gossip_every": self._tuner.gossip_every,
            "site_wait_s": dict(self._waits_s),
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
        self.mailboxes.send(dict.fromkeys(self.mailboxes.peers, protocol.Farewell()))
        for site in self.mailboxes.peers:
            with suppress(PeerError):  # it hangs up when it has its answer
                self._links.receive(site, object)


def _begins_with_call(message: protocol.SiteMessage) -> bool:
    return isinstance(message, protocol.Question) and any(
        isinstance(first, protocol.Call) for first in message.requests[:1]
    )
