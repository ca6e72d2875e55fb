"""Proposes the next generation. Every node does so, and the first proposal in the store wins.

A process is *ready* when it has asked for a place in the next generation. `Proposer` waits for the live
members to be ready, and then asks `Quorum` whether they may go on.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace

from dance.base.site_names import get_withdrawn_ranks
from dance.distributed.groups.torch_internals import Store
from dance.distributed.members import generation
from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import Process
from dance.distributed.members.liveness import Liveness
from dance.distributed.members.quorum import Quorum
from dance.distributed.members.records import History, Ready, parse_history, parse_ready
from dance.errors import PeerError, RunEndedError

_LOG = logging.getLogger("dance.members")
_WAITING_S = 1.0  # how long members wait for a node that has asked to join but is not ready yet
# These count heartbeat timeouts.
_ARRIVAL_TIMEOUTS = 2.0  # between nodes that start together, or move to a restarted store
_RESTART_TIMEOUTS = 12.0  # for which a restart waits for all known nodes
_RESTART_SHARE = 0.75  # at most, of the time that is left for regrouping


@dataclass(frozen=True)
class Expulsion:
    """The nodes to leave out ``after`` the generation of that number, with the ``reasons``."""

    after: int
    reasons: dict[int, str]


@dataclass(frozen=True, kw_only=True)
class Ballot:
    """The content of the store at one moment. ``requests`` are by process number, the others by node."""

    text: bytes  # of `latest`
    latest: Generation
    requests: Mapping[int, Ready | None]
    histories: Mapping[int, History]
    expulsions: Mapping[int, str]
    is_complete: bool  # False if it lacks the history of a node whose process has only just registered


def read_ballot(store: Store, processes: Mapping[int, Process]) -> Ballot:
    """Reads all that a proposal depends on, in one round trip."""
    is_complete = all(process.heartbeat for process in processes.values())
    nodes = {number: process.node for number, process in processes.items() if process.ready is not None}
    keys = [generation.KEY]
    for number in nodes:
        keys += [f"ready/{number}", f"history/{number}", f"final/{number}"]
    keys.append("expelled")  # last, because members write it before they are ready
    texts = dict(zip(keys, store.multi_get(keys), strict=True))
    latest = generation.parse(texts[generation.KEY])
    expulsion = json.loads(texts["expelled"])
    reasons = expulsion["reasons"] if expulsion.get("after") == latest.number else {}
    return Ballot(
        text=texts[generation.KEY],
        latest=latest,
        requests={number: parse_ready(texts[f"ready/{number}"]) for number in nodes},
        histories={
            node: parse_history(texts[f"final/{number}"] or texts[f"history/{number}"])
            for number, node in nodes.items()
        },
        expulsions={int(node): str(reason) for node, reason in reasons.items()},
        is_complete=is_complete,
    )


class Proposer:
    """Decides, during one call of `Members.regroup`, whom to wait for and whom to leave out."""

    def __init__(
        self,
        initial_nodes: frozenset[int],
        *,
        min_nodes: int,
        timeout_s: float,
        late_s: float,
        leader: int | None,
    ) -> None:
        self.obstacle = "the nodes have not connected"
        """Why there is no group yet."""
        self.error_type = PeerError
        """What to raise if the obstacle stays."""
        self._initial_nodes = initial_nodes
        self._min_nodes = min_nodes
        self._late_s = late_s
        self._leader = leader
        self._start_s = time.monotonic()
        self._deadline_s = self._start_s + timeout_s
        self._stalled_s: dict[bytes, float] = {}  # by generation: since when no member continues it
        self._logged_obstacle = ""

    def propose(self, ballot: Ballot, liveness: Liveness, request: Ready) -> Generation | None:
        """Returns the next generation, or None and sets `obstacle`. ``request`` is that of this node.

        Raises RunEndedError if this node has missed the end of the run.
        """
        if not ballot.is_complete:
            return None
        latest = ballot.latest
        starts = _find_ready_processes(ballot, liveness)
        quorum = self._make_quorum(ballot, starts)
        awaited_nodes = self._find_awaited_nodes(quorum, liveness) - starts.keys() - ballot.expulsions.keys()
        is_late = time.monotonic() - self._start_s >= self._late_s
        may_leave_out = is_late and bool(latest.nodes) and not request.joins
        if latest.number == 0 and request.joins:
            self.obstacle = "there is no run to join yet"
        elif awaited_nodes and not may_leave_out and not quorum.was_ended:
            self.obstacle = f"nodes {sorted(awaited_nodes)} have not come"
        elif obstacle := self._consult(quorum, ballot, liveness, request):
            self.obstacle = obstacle
        elif len(starts) < self._min_nodes:
            self.obstacle = f"only nodes {sorted(starts)} are left, and at least {self._min_nodes} must be"
        elif quorum.members and liveness.node not in quorum.members:
            # Only they can tell a silent leader from one that has ended.
            self.obstacle = f"nodes {sorted(quorum.members)} have not admitted this one"
        else:
            self.obstacle = "the nodes have not connected"
            if quorum.may_resume and quorum.absent_nodes:
                _LOG.warning("the run was stopped, and resumes without nodes %s", sorted(quorum.absent_nodes))
            return Generation(
                number=latest.number + 1,
                starts=starts,
                joined=tuple(node for node in sorted(starts) if quorum.requests[node].joins),
                left_out=self._explain_absences(ballot, liveness, starts, awaited_nodes),
                holders=tuple(sorted(quorum.holders)),
                added=tuple(sorted(quorum.known_nodes.union(starts) - self._initial_nodes)),
                start_number=latest.start_number if quorum.continues else latest.number + 1,
                has_moved=latest.has_moved,
            )
        return None

    def _make_quorum(self, ballot: Ballot, starts: Mapping[int, int]) -> Quorum:
        latest = ballot.latest
        requests = {node: ballot.requests[number] or Ready() for node, number in starts.items()}
        members = {node for node, number in starts.items() if latest.starts.get(node) == number}
        # A restarted store has numbered the processes anew.
        members.update(node for node in latest.expected if node in starts and not requests[node].is_new)
        known_nodes = self._initial_nodes.union(latest.added) - get_withdrawn_ranks()
        quorum = Quorum(
            latest=latest,
            requests=requests,
            members=frozenset(members),
            histories=ballot.histories,
            known_nodes=known_nodes.union(starts),
            leader=self._leader,
        )
        if latest.added and quorum.has_ended:  # a new run needs only its initial nodes
            return replace(quorum, known_nodes=(known_nodes & self._initial_nodes).union(starts))
        return quorum

    def _find_awaited_nodes(self, quorum: Quorum, liveness: Liveness) -> set[int]:
        """Returns the nodes that are, or may be, alive and on their way."""
        latest = quorum.latest
        now_s = time.monotonic()
        nodes = {node for node, number in latest.starts.items() if not liveness.explain_loss(number)}
        if now_s - self._start_s < _WAITING_S:
            nodes.update(liveness.find_waiting_nodes())
        if now_s - liveness.heartbeats.start_s < _ARRIVAL_TIMEOUTS * liveness.timeout_s:
            nodes.update(latest.expected)
        if not latest.starts:
            live_nodes = {process.node for process in liveness.find_live_processes().values()}
            nodes.update(live_nodes.intersection(latest.expected or self._initial_nodes))
        if liveness.node in quorum.members and self._leader is not None and self._leader in latest.nodes:
            number = latest.starts.get(self._leader, 0)  # a restarted store does not know its process
            if not liveness.is_gone(number):
                nodes.add(self._leader)
        return nodes

    def _consult(self, quorum: Quorum, ballot: Ballot, liveness: Liveness, request: Ready) -> str:
        """Returns the obstacle that ``quorum`` sees after the time that this node has waited."""
        latest = ballot.latest
        now_s = time.monotonic()
        stalled_s = now_s if quorum.continues else self._stalled_s.setdefault(ballot.text, now_s)
        waited_s = now_s - stalled_s
        restart_s = min(
            _RESTART_TIMEOUTS * liveness.timeout_s, _RESTART_SHARE * (self._deadline_s - stalled_s)
        )
        obstacle = quorum.find_obstacle(has_waited=waited_s >= restart_s)
        self.error_type = RunEndedError if obstacle and quorum.has_ended else PeerError
        is_lasting = bool(obstacle) and waited_s >= _ARRIVAL_TIMEOUTS * liveness.timeout_s
        gives_up = is_lasting and not quorum.is_launched_again
        if quorum.may_resume:  # nodes that were there to the end wait as in any restart
            gives_up = gives_up and waited_s >= restart_s and quorum.requests.keys().isdisjoint(latest.nodes)
        if quorum.has_ended and (gives_up or not request.is_new):
            raise RunEndedError(
                f"members: the run has ended without node {liveness.node}; take its result from a node that "
                "has finished, or start such a node first to resume the run or begin a new one"
            )
        if is_lasting and obstacle != self._logged_obstacle and latest.number > 0:
            _LOG.warning("node %d waits: %s", liveness.node, obstacle)
            self._logged_obstacle = obstacle
        return obstacle

    def _explain_absences(
        self, ballot: Ballot, liveness: Liveness, starts: Mapping[int, int], late_nodes: set[int]
    ) -> dict[int, str]:
        """Returns the nodes of the last generation, or else the initial ones, that are missing, and why."""
        reasons = {}
        for node in sorted(set(ballot.latest.nodes or self._initial_nodes) - starts.keys()):
            number = ballot.latest.starts.get(node, 0)  # process 0 is never lost
            reasons[node] = ballot.expulsions.get(node) or liveness.explain_loss(number)
            if node in late_nodes and not reasons[node]:
                reasons[node] = f"it is alive, but has been busy for {self._late_s:g} s"
        return reasons


def _find_ready_processes(ballot: Ballot, liveness: Liveness) -> dict[int, int]:
    """Returns by node the numbers of the live processes that are ready, and neither suspect nor expelled."""
    starts = {}
    for number, process in liveness.find_live_processes().items():
        request = ballot.requests.get(number)
        is_ready = request is not None and request.generation == ballot.latest.number + 1
        if is_ready and process.closed_s == math.inf and process.node not in ballot.expulsions:
            starts[process.node] = number
    return starts
