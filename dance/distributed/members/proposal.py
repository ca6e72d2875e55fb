"""Proposes the next generation. Every node does so, and the first proposal in the store wins.

A *generation* is the membership from one regrouping to the next. Its ``starts`` map each node to the number
of its process, which changes when the node is restarted. A process is *ready* when it has announced that it
waits for the next generation.

Generation 0 is the empty one before a run. `Liveness.explain_loss` returns why a process is lost, or "" if it
is not.
"""

from __future__ import annotations

import json
import math
import time
from dataclasses import dataclass

from dance.distributed.members import generation
from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import read_ready
from dance.distributed.members.liveness import Liveness
from dance.distributed.torch_internals import Store

_WAITING_S = 1.0  # how long members wait for a node that has asked to join but is not ready yet
_RESTART_TIMEOUTS = 2.0  # timeouts for which nodes wait for each other at a restarted store


@dataclass(frozen=True)
class Expulsion:
    """The nodes to leave out ``after`` the generation of that number, with the ``reasons``."""

    after: int
    reasons: dict[int, str]


def _read_expulsions(store: Store, after: int) -> dict[int, str]:
    """Returns the reasons of the stored `Expulsion`, if it is of the generation ``after``."""
    expulsion = json.loads(store.get("expelled"))
    if expulsion.get("after") != after:
        return {}
    return {int(node): str(reason) for node, reason in expulsion["reasons"].items()}


@dataclass(frozen=True, kw_only=True)
class Proposer:
    """Decides for one node whom to wait for, and whom to leave out.

    Attributes:
        liveness: Which processes are alive.
        initial_nodes: The nodes that the run starts with.
        joins: Whether this node lacks the model.
        min_nodes: The smallest size of the new group.
        start_s: When this node began to regroup.
        late_s: How long it waits from then on for live nodes that are busy.
        arrived_s: When it connected to the store, which may have been restarted.
    """

    liveness: Liveness
    initial_nodes: tuple[int, ...]
    joins: bool
    min_nodes: int
    start_s: float
    late_s: float
    arrived_s: float

    def propose(self, store: Store, latest: Generation) -> str:
        """Proposes the generation after ``latest`` if all its nodes are ready; returns the reason to wait."""
        if latest.number == 0 and self.joins:
            return "there is no run to join yet"
        live_processes = self.liveness.find_live_processes()
        read_ready(store, live_processes)
        starts = {}
        for number, process in live_processes.items():
            is_connected = process.closed_s == math.inf
            if is_connected and process.awaited_generation == latest.number + 1:
                starts[process.node] = number
        awaited_nodes = self._find_awaited_nodes(latest)
        # Read after all were ready, so that it includes the expulsions that any of them wrote.
        exclusions = _read_expulsions(store, latest.number)
        for node in exclusions:
            starts.pop(node, None)
        absent_nodes = sorted(awaited_nodes - starts.keys() - exclusions.keys())
        is_late = time.monotonic() - self.start_s >= self.late_s
        may_leave_out = is_late and bool(latest.starts) and not self.joins
        if absent_nodes and not may_leave_out:
            return f"nodes {absent_nodes} have not come"
        for node in absent_nodes:
            exclusions[node] = f"it is alive, but has been busy for {self.late_s:g} s"
        if len(starts) < self.min_nodes:
            return f"only nodes {sorted(starts)} are left, and at least {self.min_nodes} must be"
        left_out = {}
        # Without previous members the initial nodes count. They get process number 0, which is never lost.
        for node in latest.starts or self.initial_nodes:
            if node not in starts:
                left_out[node] = exclusions.get(node) or self.liveness.explain_loss(
                    latest.starts.get(node, 0)
                )
        joined = sorted(node for node, number in starts.items() if live_processes[number].joins)
        proposal = Generation(
            number=latest.number + 1, starts=starts, joined=tuple(joined), left_out=left_out
        )
        generation.decide(store, latest, proposal)  # stores it, unless another proposal came first
        return "another generation was decided"

    def _find_awaited_nodes(self, latest: Generation) -> set[int]:
        """Returns the nodes that must be ready before the generation after ``latest`` is proposed."""
        if latest.number == 0:
            processes = self.liveness.heartbeats.processes
            lost_nodes = {
                process.node for number, process in processes.items() if self.liveness.explain_loss(number)
            }
            return set(self.initial_nodes) - lost_nodes
        # `expected` is set only at a restarted store, and lists the nodes that the run had.
        if (
            latest.expected
            and time.monotonic() - self.arrived_s < _RESTART_TIMEOUTS * self.liveness.timeout_s
        ):
            return set(latest.expected)
        nodes = {node for node, number in latest.starts.items() if not self.liveness.explain_loss(number)}
        if time.monotonic() - self.start_s < _WAITING_S:
            nodes.update(self.liveness.find_waiting_nodes())
        return nodes
