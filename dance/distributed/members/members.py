"""Membership of a run: tracks live and lost nodes, and forms new process groups of the live ones."""

from __future__ import annotations

import atexit
import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from dance.base.site_names import FORMING, withdrawn
from dance.distributed import lifetime
from dance.distributed.members import generation
from dance.distributed.members.connection import Meeting, Notes
from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import Heartbeats, Process, read_ready, write_ready
from dance.distributed.members.interface import NO_ROUTE, choose_interface
from dance.distributed.members.store_logging import without_store_logging
from dance.distributed.members.watch import Watch
from dance.distributed.sockets import NETWORK, keep_alive
from dance.distributed.torch_internals import PrefixStore, Store
from dance.errors import DanceError, PeerError

_LOG = logging.getLogger("dance.members")
_ASKED_S = 1.0  # between calls of `unless`, and at most between polls of the store
_POLL_S = 0.01
_FAILED_S = 0.5  # between tries to reach the store
_GRACE_S = 1.0  # after a process has ended, in which others may finish with the data that it has sent
_WAITING_S = 1.0  # how long members wait for a node that has asked to join but is not ready yet
_EXPECTED = 2.0  # timeouts for which nodes wait for each other at a restarted store


@dataclass(frozen=True, kw_only=True)
class Group:
    """The nodes that continue together; their positions in ``nodes`` are their ranks in ``process_group``.

    ``joined`` are the nodes that lack the model, because they are new or had been left out. A node is listed
    there in every group until it sets `Members.joins` to False.
    """

    generation: int
    nodes: tuple[int, ...]
    process_group: dist.ProcessGroup
    joined: tuple[int, ...] = ()
    left_out: Mapping[int, str] = field(default_factory=dict)
    """Nodes of the previous group that are missing from this one, and why."""


@dataclass(kw_only=True)
class _Attempt:
    """One call of `Members.regroup`, executed by a background thread."""

    min_nodes: int
    late_s: float
    start_s: float = field(default_factory=time.monotonic)
    missing: str = ""
    group: Group | None = None
    error: Exception | None = None
    over: bool = False


class Members:
    """Tracks which nodes of a run are alive, and forms a new process group of them after a failure.

        members = Members(store, node, range(4))
        group = members.regroup()
        while training:
            try: ...                                  # over group.process_group
            except PeerError: group = members.regroup()

    All nodes must reach ``store``, for example a TCPStore. While it is down `regroup` waits, and then raises
    PeerError; at a restarted TCPStore the nodes meet again and keep their models. ``nodes`` are the initial
    nodes, and ``node`` is this one. With ``joins`` it never starts a run but waits until the others admit it,
    as does every node that finds a run in progress. A second process for a live node raises ValueError.

    A node is lost 0.4 s after its process ends, or after ``timeout_s`` without a heartbeat. Operations of the
    current group then fail, even those that wait for other nodes, and `explain` names the lost node. They
    also fail when a connection is reset, but then no node is lost. A slow node is not lost either: a
    background thread sends its heartbeats, and `allow` extends their deadline.

    ``group_timeout`` is the timeout of the groups' operations; None uses torch.distributed's default.
    """

    def __init__(
        self,
        store: Store,
        node: int,
        nodes: Collection[int],
        *,
        timeout_s: float = 5.0,
        joins: bool = False,
        group_timeout: timedelta | None = None,
    ) -> None:
        if not timeout_s > 0.0:
            raise ValueError(f"members: expected timeout_s above 0, got {timeout_s}")
        if node not in nodes and not joins:
            raise ValueError(f"members: node {node} is none of {sorted(nodes)}; pass joins=True to add it")
        self.node = node
        self._nodes = tuple(sorted(nodes))
        self._timeout_s = timeout_s
        self._group_timeout = group_timeout or dist.default_pg_timeout
        self._meeting = Meeting(store, timeout_s)
        self._lock = threading.Lock()
        # The thread of `regroup` may outlive it, and must neither renew twice nor continue after `close`.
        self._renewal, self._closed = threading.Lock(), False
        self._renewed = False  # this node has moved here from a lost store, and still has its model
        self._came_s = time.monotonic()  # when this node arrived at the current store
        self._present = Generation()
        self._group: dist.ProcessGroup | None = None
        self._is_over = False  # the group's operations were interrupted
        self._cut_off = ""  # why, if the store was silent
        self._watch: Watch | None = None
        self._store: Store | None = None  # the connection on which nodes regroup
        self._expelled: dict[str, Any] = {}
        self._heartbeats = Heartbeats(self._meeting, node, timeout_s, self._changed)
        atexit.register(self.close)  # threads must not wake up in an interpreter that is gone
        self.joins = joins or self._heartbeats.generation.number > 0
        """Whether this node lacks the model. Set it to False once the node has received it from a peer."""

    @classmethod
    def from_env(cls, *, timeout_s: float = 5.0, joins: bool = False) -> Members:
        """Returns the members of a run that RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT describe.

        It replaces ``init_process_group``, which a restarted process cannot call again: the first `regroup`
        creates the default group. The store is torchrun's, or else a separate process on the machine of rank
        0, which survives when rank 0 is killed (see `dance.distributed.members.host`).
        """
        from dance.distributed.members import host  # which runs as a program, too

        rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        nodes = {*range(max(world, rank + 1))} - withdrawn() | {rank}
        return cls(host.join(rank), rank, nodes, timeout_s=timeout_s, joins=joins)

    def alive(self) -> tuple[int, ...]:
        """Returns the live nodes, including this one and those that wait to join."""
        return tuple(sorted(each.node for n, each in self._heartbeats.processes.items() if not self._why(n)))

    def lost(self) -> dict[int, str]:
        """Returns the nodes that the current group has lost, and the reasons."""
        reasons = {node: self._why(number) for node, number in self._present.starts.items()}
        return {node: why for node, why in reasons.items() if why}

    def is_cut_off(self) -> bool:
        """Returns whether the store has long been silent: its host is lost, or this node is cut off."""
        return self._heartbeats.unanswered() is not None

    def is_called(self) -> bool:
        """Returns whether the current group has ended, or another node has left it for a new one."""
        return self._is_over

    def notes(self) -> Notes:
        """Returns a key-value store of strings that all nodes share; it opens its own connection."""
        return Notes(self._meeting)

    def waiting(self) -> tuple[int, ...]:
        """Returns the nodes that ask to join or to return; the next `regroup` admits them."""
        return tuple(sorted(self._heartbeats.processes[number].node for number in self._asking()))

    def regroup(
        self,
        *,
        min_nodes: int | None = None,
        timeout_s: float = 60.0,
        unless: Callable[[], bool] | None = None,
        late_s: float = math.inf,
        least: int = 1,
    ) -> Group:
        """Agrees with all live nodes on the new membership, and returns the new group.

        All of them call it; at nodes that have not yet, operations of the previous group fail. Raises
        PeerError if that takes longer than ``timeout_s``, or once ``unless``, which is polled every second,
        returns True. It waits for at least ``min_nodes`` nodes (default 1; ``least`` is its earlier name).
        Live nodes that have not called it after ``late_s`` are left out, if a node with the model has; they
        rejoin when they call it.
        """
        self.end_group()
        attempt = _Attempt(min_nodes=least if min_nodes is None else min_nodes, late_s=late_s)
        thread = threading.Thread(target=self._agree, args=(attempt,), name="dance-members", daemon=True)
        thread.start()
        until_s = time.monotonic() + timeout_s  # the store may never answer
        try:
            while thread.is_alive() and (left_s := until_s - time.monotonic()) > 0.0:
                if unless is not None and unless():
                    break
                thread.join(min(left_s, _ASKED_S) if unless else left_s)
        finally:
            attempt.over = True
        if thread.is_alive():
            self._store = None  # its connection has yet to answer
        if attempt.error is not None:
            raise attempt.error
        if attempt.group is None:
            missing = self._heartbeats.unanswered() or attempt.missing
            raise PeerError(f"members: no new group within {timeout_s:g} s: {missing}")
        return attempt.group

    def expel(self, reasons: Mapping[int, str]) -> None:
        """Excludes nodes whose values must not spread from the next group; call `regroup` afterwards.

        Each is told its entry in ``reasons``, and rejoins as a node that lacks the model.
        """
        self._expelled = {"after": self._present.number, "reasons": dict(reasons)}

    def explain(self, error: BaseException) -> PeerError:
        """Converts the ``error`` of an operation of the current group into one that names the lost node.

        gloo blames the peer that closed a connection, often a healthy neighbour. Waits up to 1.5 timeouts for
        the lost node to be identified.
        """
        until_s = time.monotonic() + 1.5 * self._timeout_s
        while True:
            if lost := self._losses():
                return PeerError(lost)
            now = self._heartbeats.generation
            if why := now.left_out.get(self.node):
                return PeerError(f"the others went on without node {self.node}: {why}; regroup to return")
            if self._heartbeats.called > self._present.number and not self._doubted():
                return PeerError(
                    self._heartbeats.reason
                    or self._resets()
                    or "other nodes have left the group to form a new one"
                )
            if why := self._resets():
                return PeerError(why)
            if why := self._heartbeats.unanswered() or self._cut_off:
                return PeerError(f"node {self.node} is cut off, or the store's host is gone: {why}")
            if time.monotonic() > until_s:
                reason = (str(error) or type(error).__name__).splitlines()[0]
                return PeerError(f"all nodes are alive, but an operation has failed: {reason}")
            time.sleep(_POLL_S)

    def allow(self, seconds: float) -> None:
        """Lets the others wait ``seconds`` for this node's heartbeat, if that exceeds the timeout.

        Call it after each exchange with twice its duration: heartbeats wait behind messages on a slow
        link. Later calls lower it by half at most.
        """
        self._heartbeats.patience_s = max(seconds, 0.5 * self._heartbeats.patience_s)

    def tell_slow(self, seconds: float) -> None:
        """Tells the others how long this node's last messages took; 0 if no longer than usual."""
        self._heartbeats.slow_s = seconds

    def slowest_s(self) -> float:
        """Returns the longest duration that a node of the current group has reported with `tell_slow`."""
        return max([self._heartbeats.slow_s, *(each.slow_s for each in self._peers())])

    def end_group(self) -> None:
        """Aborts all operations of the current group, at all of its nodes."""
        with self._lock:
            group, self._group = self._group, None
        if group is not None:
            lifetime.destroy(group)

    def close(self) -> None:
        """Leaves the run: others learn that this node has left."""
        atexit.unregister(self.close)
        with self._renewal:
            self._closed = True
        self.end_group()
        self._heartbeats.close()
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    # ---------------------------------------------------------------------------------------------- liveness

    def _losses(self) -> str:
        reasons = self.lost()
        if self._expelled.get("after") == self._present.number:
            reasons |= self._expelled["reasons"]
        return "; ".join(f"node {node} is lost: {why}" for node, why in reasons.items())

    def _peers(self) -> list[Process]:
        found = (self._heartbeats.processes.get(number) for number in self._present.starts.values())
        return [process for process in found if process is not None]

    def _doubted(self) -> bool:
        """Returns whether a connection has closed, and it is not yet known if its process is alive."""
        return any(each.closed_s < math.inf and not each.has_ended for each in self._peers())

    def _resets(self) -> str:
        nodes = (each.node for each in self._peers() if each.was_reset)
        return "; ".join(f"the connection between nodes {self.node} and {node} was reset" for node in nodes)

    def _why(self, number: int) -> str:
        """Returns why the process ``number`` is lost, "" if it is not."""
        process = self._heartbeats.processes.get(number)
        if number in self._heartbeats.replaced or (process is not None and process.has_ended):
            return "its process has ended"  # "replaced": a newer process of the node has started
        if process is None or number == self._heartbeats.number:
            return ""
        if process.has_left:
            return "it has left"
        limit_s = max(self._timeout_s, process.patience_s)
        return f"no heartbeat for {process.silent_s:.1f} s" if process.silent_s >= limit_s else ""

    def _asking(self) -> list[int]:
        """Returns the numbers of the processes that wait for a generation that would include them."""
        now = max(self._heartbeats.generation, self._present, key=lambda each: each.number)
        return [
            number
            for number, process in self._heartbeats.processes.items()
            if process.ready > now.number and now.starts.get(process.node) != number and not self._why(number)
        ]

    def _changed(self) -> None:
        """Interrupts the current group if it has become unusable. Called on background threads."""
        heartbeats, number = self._heartbeats, self._present.number
        with self._lock:
            if self._group is None or self._is_over:
                return
            newer = max(heartbeats.called, heartbeats.generation.number) > number
            silent = heartbeats.unanswered()
            if newer or silent or self._resets() or any(map(self._blocks, self._present.starts.values())):
                self._is_over = True
                self._cut_off = silent or ""
                lifetime.interrupt(self._group)

    def _blocks(self, number: int) -> bool:
        """Returns whether others could wait forever for the lost process ``number``.

        At the end of a run, processes exit while others still use the data that they have sent. A node that
        needs more from them gets an error from gloo.
        """
        process = self._heartbeats.processes.get(number)
        if process is not None and process.has_left:
            return False
        closed_s = math.inf if process is None else process.closed_s
        return bool(self._why(number)) and not 0.0 <= time.monotonic() - closed_s <= _GRACE_S

    # -------------------------------------------------------------------------------------------- regrouping

    @without_store_logging()
    def _agree(self, attempt: _Attempt) -> None:
        """Takes part in the decision on the next generation until there is a group."""
        tried, failed = self._present.number, bool(self._present.number)
        connect_s = self._timeout_s * max(1.0, len(self._nodes) / 8)  # all pairs of nodes connect
        while not attempt.over:
            asked_s = time.monotonic()
            try:
                with self._renewal:
                    if self._closed:
                        return
                    if self._meeting.is_gone:
                        self._renew()
                        tried = 0
                if self._heartbeats.number in self._heartbeats.replaced:
                    raise DanceError(f"members: another process has taken over node {self.node}; end one")
                # Reused across groups: torch looks up the host name of each client, which can be slow.
                store = self._store = self._store or self._meeting.connect(again=failed)
                now = generation.read(store)
                included = now.starts.get(self.node) == self._heartbeats.number
                if included and now.number > tried:
                    tried = now.number
                    attempt.group = self._connected(store, now, connect_s)
                    if attempt.group is not None:
                        return
                    connect_s *= 2.0  # the link may be slow
                    continue
                self._call(store, now, included)
                attempt.missing = self._propose(store, now, attempt)
            except RuntimeError as error:
                attempt.missing = f"{self._meeting} has failed: {str(error).splitlines()[0]}"
                if self._store is None:  # else its connection may only have been reset
                    time.sleep(_FAILED_S)
                self._store, failed = None, True
            except Exception as error:
                attempt.error = error
                return
            self._heartbeats.hurry()
            now_s = time.monotonic()  # polling must not overload a slow link or a hub with many sites
            waited_s = min((now_s - attempt.start_s) / 10.0, _ASKED_S)
            time.sleep(max(_POLL_S, min(now_s - asked_s, _FAILED_S), waited_s))

    def _renew(self) -> None:
        """Moves to the restarted store, and records there which nodes to expect."""
        if not self._meeting.can_renew:
            raise PeerError(f"members: {self._meeting} was started again; start node {self.node} again, too")
        meeting, former = self._meeting.renewed(), self._heartbeats
        store = meeting.connect()
        generation.found(store)
        expected = Generation(
            number=max(1, self._present.number), expected=self._present.nodes or self._nodes
        )
        generation.decide(store, Generation(), expected)
        heartbeats = Heartbeats(meeting, self.node, self._timeout_s, self._changed)
        self._present = Generation()
        self._meeting, self._heartbeats, self._store = meeting, heartbeats, store
        self._renewed, self._came_s = True, time.monotonic()
        former.close()

    def _call(self, store: Store, now: Generation, included: bool) -> None:
        """Tells others that this node waits for the generation after ``now``."""
        if included:
            if self._expelled.get("after") == now.number:
                store.set("expelled", json.dumps(self._expelled))
            store.set("called", f"{now.number + 1} {self._losses() or self._resets()}")
        elif now.number > 0 and not (self._renewed and now.expected):
            self.joins = True  # the others have continued without it
        write_ready(store, self._heartbeats.number, now.number + 1, self.joins)

    def _propose(self, store: Store, now: Generation, attempt: _Attempt) -> str:
        """Proposes the generation after ``now`` if all its nodes are ready; returns the reason to wait."""
        if now.number == 0 and self.joins:
            return "there is no run to join yet"
        alive = {n: each for n, each in self._heartbeats.processes.items() if not self._why(n)}
        read_ready(store, alive)
        sure = {n: each for n, each in alive.items() if each.closed_s == math.inf}
        ready = {each.node: n for n, each in sure.items() if each.ready == now.number + 1}
        needed = {node for node, number in now.starts.items() if not self._why(number)}
        if now.number == 0:
            needed = set(self._nodes) - {
                each.node for n, each in self._heartbeats.processes.items() if self._why(n)
            }
        elif now.expected and time.monotonic() - self._came_s < _EXPECTED * self._timeout_s:
            needed = set(now.expected)
        elif time.monotonic() - attempt.start_s < _WAITING_S:
            needed |= set(self.waiting())
        # Read after all were ready, so that it includes the expulsions that any of them wrote.
        expelled = json.loads(store.get("expelled"))
        reasons = expelled["reasons"] if expelled.get("after") == now.number else {}
        refused = {int(node): f"{why}" for node, why in reasons.items()}
        ready = {node: number for node, number in ready.items() if node not in refused}
        if absent := sorted(needed - ready.keys() - refused.keys()):
            if time.monotonic() - attempt.start_s < attempt.late_s or self.joins or not now.starts:
                return f"nodes {absent} have not come"
            refused |= dict.fromkeys(absent, f"it is alive, but has been busy for {attempt.late_s:g} s")
        if len(ready) < attempt.min_nodes:
            return f"only nodes {sorted(ready)} are left, and at least {attempt.min_nodes} must be"
        former = now.starts or dict.fromkeys(self._nodes, 0)
        proposal = Generation(
            number=now.number + 1,
            starts=ready,
            joined=tuple(sorted(node for node, number in ready.items() if alive[number].joins)),
            left_out={
                node: refused.get(node) or self._why(number)
                for node, number in former.items()
                if node not in ready
            },
        )
        generation.decide(store, now, proposal)
        return "another generation was decided"

    def _connected(self, store: Store, now: Generation, connect_s: float) -> Group | None:
        """Returns the group of generation ``now``, or None if one of its nodes did not come."""
        watch, heartbeats = None, self._heartbeats
        until_s = time.monotonic() + self._timeout_s
        while {*now.starts.values()} - {
            *heartbeats.processes
        } - heartbeats.replaced and time.monotonic() < until_s:
            heartbeats.hurry()  # for their addresses
            time.sleep(_POLL_S)
        for number in now.starts.values():
            if (process := heartbeats.processes.get(number)) is not None:
                process.closed_s = math.inf  # the new connection will show whether it is alive
        choose_interface(each.address for each in heartbeats.processes.values() if each.node in now.starts)
        FORMING.set(now.nodes)
        try:
            watch = Watch(
                PrefixStore(f"watch/{now.number}", store),
                now.nodes,
                self.node,
                lambda node: heartbeats.hear_closed(now.starts[node]),
                connect_s=connect_s,
            )
            group = lifetime.make(
                PrefixStore("group", store),
                f"dance/members/{now.number}",
                now.nodes,
                self.node,
                connect_s=connect_s,
                timeout=self._group_timeout,
            )
        except RuntimeError as error:
            _LOG.warning(
                "node %d did not connect to all of nodes %s (%s); one was lost meanwhile%s",
                self.node,
                ", ".join(str(node) for node in now.nodes if node != self.node),
                str(error).partition("\n")[0].partition(", keys: ")[0],
                "" if NETWORK.is_star else NO_ROUTE,
            )
            if watch is not None:
                watch.close()
            return None
        keep_alive()
        former, self._watch = self._watch, watch
        if former is not None:
            former.close()
        with self._lock:
            self._present, self._group, self._is_over, self._cut_off = now, group, False, ""
            self._renewed = False
            for each in self._peers():
                each.was_reset = False
        if self._closed:
            self.close()
            return None
        self._changed()  # handles failures that were detected while connecting
        return Group(
            generation=now.number,
            nodes=now.nodes,
            process_group=group,
            joined=now.joined,
            left_out=now.left_out,
        )
