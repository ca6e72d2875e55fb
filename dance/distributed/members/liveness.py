"""Decides from the heartbeats which processes of a run are alive.

The ``closed_s`` of a process is the time at which the connection to it closed, and otherwise infinite. If it
then proves to be alive, the connection ``was_reset``; if it does not do so soon, it ``has_ended``.

A closed connection means death only after some time without heartbeats, because firewalls reset live
connections.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass

from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import Heartbeats, Process

_GRACE_S = 1.0  # after a process has ended, in which others may finish with the data that it has sent


@dataclass(frozen=True)
class Liveness:
    """The view of ``node``, whose group is that of ``generation``, on the latest ``heartbeats``."""

    node: int
    generation: Generation
    heartbeats: Heartbeats
    timeout_s: float

    def find_lost_nodes(self) -> dict[int, str]:
        """Returns the nodes that the group has lost, and the reasons."""
        reasons = {node: self.explain_loss(number) for node, number in self.generation.starts.items()}
        return {node: reason for node, reason in reasons.items() if reason}

    def find_waiting_nodes(self) -> tuple[int, ...]:
        """Returns the live nodes that ask for a later generation, and are not in the latest one."""
        latest = self.heartbeats.generation
        if latest.number < self.generation.number:  # the heartbeats have not read it yet
            latest = self.generation
        nodes = []
        for number, process in self.find_live_processes().items():
            is_member = latest.starts.get(process.node) == number
            if process.ready and process.ready.generation > latest.number and not is_member:
                nodes.append(process.node)
        return tuple(sorted(nodes))

    def find_training_nodes(self) -> tuple[int, ...]:
        """Returns the nodes whose live process belongs to the latest generation."""
        latest = max(self.heartbeats.generation, self.generation, key=lambda known: known.number)
        processes = self.find_live_processes()
        return tuple(node for node, number in sorted(latest.starts.items()) if number in processes)

    def find_live_processes(self) -> dict[int, Process]:
        processes = self.heartbeats.processes
        return {number: process for number, process in processes.items() if not self.explain_loss(number)}

    def list_group_processes(self) -> list[Process]:
        """Returns the processes of the current group, except those that a restart has replaced."""
        processes = self.heartbeats.processes
        return [processes[number] for number in self.generation.starts.values() if number in processes]

    def has_suspect(self) -> bool:
        """Returns whether a connection has closed, and it is not yet known if its process is alive."""
        return any(
            process.closed_s < math.inf and not process.has_ended for process in self.list_group_processes()
        )

    def describe_resets(self) -> str:
        nodes = (process.node for process in self.list_group_processes() if process.was_reset)
        return "; ".join(f"the connection between nodes {self.node} and {node} was reset" for node in nodes)

    def explain_loss(self, number: int) -> str:
        """Returns why the process ``number`` is lost, "" if it is not."""
        process = self.heartbeats.processes.get(number)
        if number in self.heartbeats.replaced or (process is not None and process.has_ended):
            return "its process has ended"  # "replaced": a newer process of the node has started
        if process is None or number == self.heartbeats.number:  # not seen yet, or this very process
            return ""
        if process.has_left:
            return "it has left"
        limit_s = max(self.timeout_s, process.patience_s)  # a process with a saturated link asks for more
        return f"no heartbeat for {process.silent_s:.1f} s" if process.silent_s >= limit_s else ""

    def is_gone(self, number: int) -> bool:
        """Returns whether the process ``number`` has ended or left, and is not merely silent."""
        process = self.heartbeats.processes.get(number)
        if process is None:
            return number in self.heartbeats.replaced
        # After a reset on a distant link, a live process needs longer to answer than `has_ended` allows.
        return process.has_left or (process.has_ended and process.silent_s >= self.timeout_s / 2.0)

    def may_be_dropped(self) -> bool:
        """Returns whether the others may have gone on without this node before their store was lost."""
        heartbeats = self.heartbeats
        may_seem_ended = any(heartbeats.may_seem_ended(peer) for peer in self.list_group_processes())
        return may_seem_ended or not heartbeats.is_in_contact()

    def may_block(self, number: int) -> bool:
        """Returns whether others could wait forever for the lost process ``number``.

        At the end of a run, processes exit while others still use the data that they have sent. A node that
        needs more from them gets an error from gloo.
        """
        process = self.heartbeats.processes.get(number)
        if process is not None:
            has_just_closed = 0.0 <= time.monotonic() - process.closed_s <= _GRACE_S
            if process.has_left or has_just_closed:
                return False
        return bool(self.explain_loss(number))
