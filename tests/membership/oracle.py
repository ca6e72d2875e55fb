"""Checks the invariants of ARCHITECTURE.md on what the programs do. It reads none of the product's state.

No rule can act on an event that it cannot know of, such as a checkpoint whose node was killed right after
saving it. So each such event has a bit of *news*, which begins at the processes that witness it, travels with
heartbeats to the store and from there to other processes, and is lost with whoever holds it. A violation is
exempt only if that news has not arrived, and exemptions are counted.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum

from .clock import START_S, Clock, Process
from .mesh import Party
from .schedule import TIMEOUT_S, Kind, Schedule
from .store import Decision, Server

History = tuple[int, ...]
_MIN_WAIT_S = 3.0 * TIMEOUT_S  # for absent nodes; clearly more than it takes to lose one
_SILENCES = {Kind.PAUSE, Kind.PARTITION, Kind.CUT_STORE}


class Invariant(Enum):
    ONE_GROUP = "at most one group continues the run"
    DROPPED = "a dropped node never trains on by itself"
    SURVIVOR = "the last survivor trains on"
    RESTART_WAITS = "a restart waits for the known nodes"
    BOUNDED_WAIT = "a restart waits for a bounded time"
    LEADER = "the others wait for a silent leader"
    NEWER_WORK = "newer work never gives way to older work"
    STAYS_ENDED = "an ended run stays ended for nodes that lack its last work"
    TOLD = "late nodes, and no others, are told that the run has ended"
    EQUAL_STEPS = "all nodes have the same step and state"
    COMPLETES = "once all is healed, the run completes"
    NO_CRASH = "only documented errors are raised"


class Exemption(Enum):
    UNSENT = "no heartbeat of a witness had reached the store"
    CLOSED = "a silent process whose connection is reset looks like one that has ended"
    LOST = "the store was lost, and no witness had reached the new one"


@dataclass(frozen=True)
class _Checkpoint:
    node: int
    step: int
    news: int


@dataclass(frozen=True)
class _Finish:
    node: int
    party: Party
    news: int
    num_losses: int  # of the store, before


class Oracle:
    """Collects the first violation of each invariant, the exemptions and a trace."""

    def __init__(self, schedule: Schedule, clock: Clock, server: Server) -> None:
        self.trace: list[str] = []
        self.fault_kinds: set[Kind] = set()  # that have struck
        self.violations: dict[Invariant, str] = {}
        self.exemptions: set[tuple[Invariant, Exemption]] = set()
        self.history: History = ()  # of the latest round, which may have failed at some of its nodes
        self._schedule = schedule
        self._clock = clock
        self._server = server
        self._bits = (1 << position for position in itertools.count())
        self._idle_since_s: dict[Process, float] = {}  # of the running processes: the start or the last round
        self._met: Party | None = None  # the latest group whose nodes have met
        self._trained: Party | None = None  # the latest group that has trained
        self._heirs = set(schedule.nodes)  # its nodes, and those that have met one of them since
        self._holders: set[Process] = set()  # its live processes that have completed a round in it
        self._round_news: dict[int, int] = {}  # by node: that it has done so
        self._carriers: set[Process] = set()  # its processes, and those that have met one of them since
        self._dropped: dict[Process, int] = {}  # left out while they were alive, with the news of that
        self._late_rounds: Counter[tuple[Process, Party]] = Counter()
        self._checkpoints: list[_Checkpoint] = []
        self._finishes: list[_Finish] = []
        self._has_rolled_back = False

    def log(self, text: str) -> None:
        self.trace.append(f"{self._clock.now_s - START_S:7.2f} s  {text}")

    def fail(self, invariant: Invariant, detail: str) -> None:
        self.violations.setdefault(invariant, f"{invariant.value}, but {detail}")
        self.log(f"VIOLATION: {invariant.value}, but {detail}")

    def record_start(self, process: Process) -> None:
        self.log(f"node {process.node}: starts")
        self._idle_since_s[process] = self._clock.now_s

    def record_exit(self, process: Process) -> None:
        self._idle_since_s.pop(process, None)
        self._holders.discard(process)

    def record_checkpoint(self, process: Process, step: int) -> None:
        self._checkpoints.append(_Checkpoint(process.node, step, next(self._bits)))
        process.news |= self._checkpoints[-1].news

    def record_finish(self, process: Process, party: Party, history: History) -> None:
        self.log(f"node {process.node}: finishes")
        if history[:-1] != self.history[:-1] and not self._has_rolled_back:
            self.fail(Invariant.ONE_GROUP, f"it ends with {history}, and the run with {self.history}")
        self._finishes.append(_Finish(process.node, party, next(self._bits), self._server.num_losses))
        process.news |= self._finishes[-1].news
        self.record_exit(process)

    def record_told(self, process: Process) -> None:
        self.log(f"node {process.node}: is told that the run has ended")
        if not self._finishes:
            self.fail(Invariant.TOLD, "no node has finished")
        self.record_exit(process)

    def record_group(self, party: Party) -> None:
        """Notes that the nodes of ``party`` have met, and that one begins to rebuild its model."""
        if self._met is not None and party.serial <= self._met.serial:
            return
        self.log(f"{party} has met")
        self._check_wait(party)
        self._check_lone_node(party)
        if self._met is not None:
            news = next(self._bits)
            for process in party.processes:
                process.news |= news
            for process in set(self._met.processes).difference(party.processes):
                self._dropped.setdefault(process, news)
        if not self._dropped.keys() >= set(party.processes):
            for process in party.processes:
                self._dropped.pop(process, None)
        if self._heirs.intersection(party.nodes):
            self._heirs.update(party.nodes)
        if self._carriers.intersection(party.processes):
            self._carriers.update(party.processes)
        self._met = party

    def record_round(self, process: Process, party: Party, histories: Sequence[History]) -> None:
        """Notes that ``process`` has completed a round, which the nodes began with ``histories``."""
        if len(set(histories)) > 1:
            self.fail(Invariant.EQUAL_STEPS, f"{party} averages {histories}")
        history = (*histories[0], party.serial)
        self._idle_since_s[process] = self._clock.now_s
        if self._trained is not None and party.serial < self._trained.serial:
            # The others may have completed one round more than this process, and have begun another.
            self._late_rounds[process, party] += 1
            if self._late_rounds[process, party] > 2 and not self.exemptions:
                self.fail(Invariant.ONE_GROUP, f"{party} trains beside {self._trained}")
            return
        if party is not self._trained:
            self._check_successor(party, histories[0])
            self._trained = party
            self._heirs = set(party.nodes)
            self._carriers = set(party.processes)
            self._holders = set()
            self._round_news = {node: next(self._bits) for node in party.nodes}
        if history != self.history:
            self.log(f"{party} takes step {len(history)}")
        self.history = history
        self._holders.add(process)
        process.news |= self._round_news[process.node]

    def check_stall(self, processes: Collection[Process]) -> None:
        """Checks that ``processes``, which have long been free of faults, have a reason not to finish."""
        nodes = {process.node for process in processes}
        detail = f"nodes {sorted(nodes)} are stuck"
        if end_news := self._find_end_news():
            # Only the nodes that have finished count as witnesses here, and they come to no later store.
            is_same_store = self._finishes[-1].num_losses == self._server.num_losses
            if is_same_store and self._server.news & end_news:
                self.fail(Invariant.TOLD, detail)
            else:
                self._exempt(Invariant.TOLD, detail)
            return
        if len(nodes) == len(self._schedule.nodes):
            self.fail(Invariant.COMPLETES, detail)
            return
        # After the loss of a store, absent nodes may have trained on without anyone knowing.
        if self._trained is None or self._server.num_losses or self._schedule.leader not in (None, *nodes):
            return
        # So may those of a generation that was decided, even if it has never met.
        later_decisions = self._list_decisions_after(self._trained)
        if self._holders.intersection(*(decision.processes for decision in later_decisions)):
            self.fail(Invariant.SURVIVOR, detail)
            return
        checkpoints = [checkpoint for checkpoint in self._checkpoints if checkpoint.news & self._server.news]
        if _find_newest_step(checkpoints, nodes) < _find_newest_step(checkpoints, self._schedule.nodes):
            return
        for decision in later_decisions:
            nodes.intersection_update(decision.nodes)
        if any(self._round_news.get(node, 0) & self._server.news for node in nodes):
            self.fail(Invariant.BOUNDED_WAIT, detail)

    def _list_decisions_before(self, party: Party) -> list[Decision]:
        decisions = list(self._server.decisions.values())
        return decisions[: decisions.index(party.decision)]

    def _list_decisions_after(self, party: Party) -> list[Decision]:
        decisions = list(self._server.decisions.values())
        return decisions[decisions.index(party.decision) + 1 :]

    def _find_end_news(self) -> int:
        """Returns the news that the run has ended, or 0.

        The leader ends it. Another node that finishes only leaves, if others go on with the running model.
        """
        news = 0
        for finish in self._finishes:
            later_decisions = self._list_decisions_after(finish.party)
            goes_on = any(
                decision.processes.intersection(finish.party.processes) for decision in later_decisions[:1]
            )
            if finish.node == self._schedule.leader or not goes_on:
                news |= finish.news
        return news

    def _check_wait(self, party: Party) -> None:
        idle_since_s = [self._idle_since_s.get(process, 0.0) for process in party.processes]
        waited_s = self._clock.now_s - min(idle_since_s)
        if waited_s >= _MIN_WAIT_S or len(party.nodes) == len(self._schedule.nodes):
            return
        detail = f"{party} has met after {waited_s:.1f} s"
        previous_decisions = self._list_decisions_before(party)
        # At a restarted store the nodes may have missed the last generation.
        if not self._server.num_losses:
            previous_decisions = previous_decisions[-1:]
        if all(decision.processes.isdisjoint(party.processes) for decision in previous_decisions):
            self.fail(Invariant.RESTART_WAITS, detail)
            return
        for process in self._holders.intersection(previous_decisions[-1].processes):
            if process.node == self._schedule.leader and process.node not in party.nodes:
                if Kind.RESET in self.fault_kinds and self.fault_kinds & _SILENCES:
                    self.exemptions.add((Invariant.LEADER, Exemption.CLOSED))
                else:
                    self.fail(Invariant.LEADER, detail)

    def _check_lone_node(self, party: Party) -> None:
        """A node that has never been alone needs no news to suspect that the others went on without it."""
        memberships = [decision.nodes for decision in self._list_decisions_before(party)]
        is_newly_alone = len(party.nodes) == 1 and party.nodes not in memberships
        if is_newly_alone and memberships and party.nodes[0] not in memberships[-1]:
            self.fail(Invariant.DROPPED, f"{party} follows nodes {list(memberships[-1])}")

    def _check_successor(self, party: Party, history: History) -> None:
        """Checks the first round of ``party``, which it began with ``history``."""
        detail = f"{party} trains on from step {len(history)}"
        if self._heirs.isdisjoint(party.nodes):
            self._fail_if_known(
                party, sum(self._round_news.values()), Invariant.DROPPED, f"{detail}, after {self._trained}"
            )
        elif self._dropped.keys() >= set(party.processes):
            news = max(self._dropped[process] for process in party.processes)
            self._fail_if_known(party, news, Invariant.DROPPED, detail)
        certain_history = self.history[:-1]  # the latest round may be repeated
        is_continued = history[: len(certain_history)] == certain_history
        if is_continued and self._carriers.intersection(party.processes):
            return
        if not is_continued and self._holders.intersection(party.processes) and not self._has_rolled_back:
            self.fail(Invariant.ONE_GROUP, f"{detail} with {history} in place of {self.history}")
        self._has_rolled_back |= not is_continued
        end_news = self._find_end_news()
        if end_news and not self._may_resume(party):
            self._fail_if_known(party, end_news, Invariant.STAYS_ENDED, detail)
        for checkpoint in self._checkpoints:
            if checkpoint.step > len(history):
                loss = f"{detail}, and node {checkpoint.node} has saved step {checkpoint.step}"
                if checkpoint.node in party.nodes:
                    self.fail(Invariant.NEWER_WORK, loss)
                else:
                    self._fail_if_known(party, checkpoint.news, Invariant.NEWER_WORK, loss)

    def _may_resume(self, party: Party) -> bool:
        """Returns whether the run's end is resumable, and a node of ``party`` was there to that end."""
        last_nodes = self._finishes[-1].party.nodes
        return self._schedule.is_resumable and not set(last_nodes).isdisjoint(party.nodes)

    def _fail_if_known(self, party: Party, news: int, invariant: Invariant, detail: str) -> None:
        if party.decision.news & news:
            self.fail(invariant, detail)
        else:
            self._exempt(invariant, detail)

    def _exempt(self, invariant: Invariant, detail: str) -> None:
        exemption = Exemption.LOST if self._server.num_losses else Exemption.UNSENT
        self.exemptions.add((invariant, exemption))
        self.log(f"EXEMPT, as {exemption.value}: {invariant.value}, but {detail}")


def _find_newest_step(checkpoints: Collection[_Checkpoint], nodes: Collection[int]) -> int:
    return max((checkpoint.step for checkpoint in checkpoints if checkpoint.node in nodes), default=0)
