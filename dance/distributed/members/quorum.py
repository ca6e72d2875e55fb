"""The rule that says which nodes are the run. It reads no store and no clock.

Nodes *continue* the run if one of them has its running model. Otherwise they *restart* it, which needs
its newest work. ARCHITECTURE.md lists the invariants.

A script that is preempted closes like one that has completed its work. So an end is *resumable* unless a node
knows better: it ends the run for all running processes, but new ones may restart it like any other.

torchft needs a majority of the live replicas. Here the store's compare_set already prevents two groups, so a
single survivor may continue, and a majority matters only where the store knows nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

from dance.base.site_names import ABSENT_VARIABLE
from dance.distributed.members.generation import Generation
from dance.distributed.members.records import History, Ready


@dataclass(frozen=True, kw_only=True)
class Quorum:
    """Judges whether the nodes that are ready may form the generation after ``latest``.

    Attributes:
        requests: By node, of those that are ready.
        members: Those of them whose very process belongs to ``latest``.
        histories: By node, of all that the store has seen.
        known_nodes: The nodes that the run has or had, unless they were withdrawn.
        leader: A node that the others cannot replace.
    """

    latest: Generation
    requests: Mapping[int, Ready]
    members: frozenset[int]
    histories: Mapping[int, History]
    known_nodes: frozenset[int]
    leader: int | None

    @cached_property
    def absent_nodes(self) -> frozenset[int]:
        return self.known_nodes.difference(self.requests)

    @cached_property
    def running_nodes(self) -> frozenset[int]:
        """The members that have the running model."""
        nodes = frozenset(node for node in self.members if not self.requests[node].joins)
        if self._trained_nodes or any(not self.requests[node].is_resuming for node in nodes):
            return nodes
        return frozenset()

    @cached_property
    def continues(self) -> bool:
        # No later generation can exist if all members are back and know of none.
        is_latest = self.latest.is_certain or self.members == set(self.latest.nodes)
        return bool(self.running_nodes) and is_latest and not self.has_ended

    @cached_property
    def was_ended(self) -> bool:
        """Whether a node has declared the run complete."""
        return any(history.ended_in >= self.latest.start_number > 0 for history in self.histories.values())

    @cached_property
    def has_ended(self) -> bool:
        """Whether the run was ended, or a member has finished and no other one goes on."""
        goes_on = any(not self.requests[node].joins for node in self.members)
        return self.was_ended or (bool(self._final_histories) and not goes_on)

    @cached_property
    def is_launched_again(self) -> bool:
        """Whether a node that had finished is back, which tells a new run from a late node."""
        return any(
            request.is_new and self.histories[node].finished_in >= self.latest.start_number
            for node, request in self.requests.items()
        )

    @cached_property
    def may_resume(self) -> bool:
        """Whether the nodes may restart a run that has ended, because it may only have been stopped.

        A node that has finished and comes back with its checkpoint wants to train longer.
        """
        if not self.has_ended or not all(request.is_new for request in self.requests.values()):
            return False
        has_checkpoint = any(self.histories[node].checkpoint for node in self.requests)
        is_resumable = all(history.is_resumable for history in self._final_histories)
        return is_resumable or (self.is_launched_again and has_checkpoint)

    @cached_property
    def holders(self) -> frozenset[int]:
        """Those of the ready nodes that have the newest model, in memory or on disk."""
        if self.continues:
            return self.running_nodes
        holders = self._last_holders.intersection(self.requests)
        is_new_run = self.has_ended and not self.absent_nodes
        return holders if holders and not is_new_run else frozenset(self.requests)

    def find_obstacle(self, *, has_waited: bool) -> str:
        """Returns why the nodes must wait, or "". ``has_waited``: the time for a restart is up."""
        if self.continues:
            return ""
        if self.has_ended and not self.may_resume:
            return self._check_new_run()
        if not self.absent_nodes:
            return ""
        if self.latest.number == 0:
            return self._check_first_start(has_waited)
        have_met = any(not self.requests[node].is_new for node in self.members)
        is_under_way = self.latest.is_start and have_met and not self._trained_nodes
        if not has_waited and not is_under_way:
            return f"the run restarts, and nodes {sorted(self.absent_nodes)} have not come"
        return self._check_newest_work()

    def _check_new_run(self) -> str:
        new_nodes = {node for node, request in self.requests.items() if request.is_new}
        if missing_nodes := self.known_nodes.union(self.requests) - new_nodes:
            return _ask_for(missing_nodes, "are needed for a new run, since the last one has ended")
        return ""

    def _check_first_start(self, has_waited: bool) -> str:
        """A new store cannot tell a first start from a restart, so only failed nodes are skipped."""
        if unseen_nodes := self.absent_nodes.difference(self.histories):
            return _ask_for(unseen_nodes, "have not come")
        return "" if has_waited else f"nodes {sorted(self.absent_nodes)} were lost at the start"

    def _check_newest_work(self) -> str:
        last_nodes = self.known_nodes.intersection(self.latest.nodes)
        has_majority = 2 * len(last_nodes - self.absent_nodes) > len(last_nodes)
        if last_nodes and not self.latest.is_certain and not has_majority:
            return _ask_for(last_nodes & self.absent_nodes, "may have gone on before the store was lost")
        if self.has_ended and self.leader in self.absent_nodes:
            return f"node {self.leader} leads the run, and has not come; start it"
        if self.running_nodes:
            return ""
        if self._last_holders and self._last_holders <= self.absent_nodes:
            return _ask_for(self._last_holders, "were the last to train")
        return self._check_checkpoints()

    def _check_checkpoints(self) -> str:
        checkpoints = {node: self.histories.get(node, History()).checkpoint for node in self.known_nodes}
        newest = max(checkpoints.values())
        has_trained_here = any(history.trained_in for history in self.histories.values())
        is_older_than_store = self.latest.has_moved or (newest > 0 and not has_trained_here)
        unrecorded_nodes = frozenset(node for node in self.absent_nodes if not checkpoints[node])
        if is_older_than_store and unrecorded_nodes:
            return _ask_for(unrecorded_nodes, "may have a newer checkpoint than this store knows of")
        newest_nodes = frozenset(node for node, checkpoint in checkpoints.items() if checkpoint == newest)
        if newest_nodes <= self.absent_nodes:
            return _ask_for(newest_nodes, "have the newest checkpoint")
        return ""

    @cached_property
    def _last_holders(self) -> frozenset[int]:
        return self._trained_nodes.union(self.latest.holders, self._final_savers) & self.known_nodes

    @cached_property
    def _final_histories(self) -> list[History]:
        """Those of the nodes that have finished the latest generation, or ended the run."""
        histories = []
        for history in self.histories.values():
            has_finished = history.finished_in == self.latest.number > 0
            if has_finished or history.ended_in >= self.latest.start_number > 0:
                histories.append(history)
        return histories

    @cached_property
    def _final_savers(self) -> frozenset[int]:
        """The nodes that have saved the very step at which the run has ended, even if they were dropped."""
        if not self.has_ended or not all(history.is_saved for history in self._final_histories):
            return frozenset()
        step = max(history.checkpoint for history in self._final_histories)
        return frozenset(node for node, history in self.histories.items() if history.checkpoint == step > 0)

    @cached_property
    def _trained_nodes(self) -> frozenset[int]:
        nodes = self.histories.keys() & self.latest.nodes
        return frozenset(node for node in nodes if self.histories[node].trained_in == self.latest.number)


def _ask_for(nodes: frozenset[int], reason: str) -> str:
    numbers = ",".join(map(str, sorted(nodes)))
    return (
        f"nodes {sorted(nodes)} {reason}; start them, or start the others with {ABSENT_VARIABLE}={numbers} "
        "to go on without them and their work"
    )
