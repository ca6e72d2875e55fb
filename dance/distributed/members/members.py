"""Membership of a run: tracks live and lost nodes, and forms new process groups of the live ones.

A *generation* is the membership from one regrouping to the next. Its ``starts`` map each node to the number
of its process, which changes when the node is restarted. The *meeting* is the part of the store in which the
nodes agree on it. A member that wants a new generation writes that generation's number and the reason to the
key "called", and the nodes that it wants excluded to "expelled".

`Heartbeats` exchanges signs of life through the store, on a thread; ``hurry()`` makes it do so at once. Its
``number`` is that of this process. It holds what it has last read: the newest ``generation``, the
``requested_generation`` and ``reason`` of "called", the ``processes`` by number, and the numbers of those
that a restart has ``replaced``. An *outage* is a long silence of the store.

A `Watch` keeps an idle connection to every other node, and reports when one closes. That node is then a
*suspect*, until it turns out that its process has ended or that the connection was only *reset*. `Liveness`
judges from both sources which nodes are lost.
"""

from __future__ import annotations

import atexit
import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field
from datetime import timedelta

import torch.distributed as dist

from dance.base.site_names import NEW_GROUP_RANKS, get_withdrawn_ranks
from dance.distributed import lifetime
from dance.distributed.members import generation
from dance.distributed.members.connection import Meeting, Notes
from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import Heartbeats, write_ready
from dance.distributed.members.interface import NO_ROUTE, choose_interface
from dance.distributed.members.liveness import Liveness
from dance.distributed.members.proposal import Expulsion, Proposer
from dance.distributed.members.watch import Watch
from dance.distributed.sockets import NETWORK, keep_alive
from dance.distributed.store_logging import without_store_logging
from dance.distributed.torch_internals import PrefixStore, Store
from dance.errors import DanceError, PeerError

_LOG = logging.getLogger("dance.members")
_MAX_POLL_S = 1.0  # between calls of `unless`, and at most between polls of the store
_POLL_S = 0.01
_RETRY_S = 0.5  # between tries to reach the store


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
    obstacle: str = ""  # why there is no group yet
    group: Group | None = None
    error: Exception | None = None
    is_abandoned: bool = False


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
        self._renewal_lock = threading.Lock()
        self._closed = False
        self._renewed = False  # this node has moved here from a lost store, and still has its model
        self._arrived_s = time.monotonic()  # when this node arrived at the current store
        self._generation = Generation()
        self._group: dist.ProcessGroup | None = None
        self._is_over = False  # the group's operations were interrupted
        self._outage = ""  # why, if the store was silent
        self._watch: Watch | None = None
        self._store: Store | None = None  # the connection on which nodes regroup
        self._expulsion = Expulsion(after=-1, reasons={})
        self._heartbeats = Heartbeats(self._meeting, node, timeout_s, self._check_group)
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
        from dance.distributed.members import host  # imported late, since it also runs as a program

        rank = int(os.environ["RANK"])
        world_size = max(int(os.environ["WORLD_SIZE"]), rank + 1)
        nodes = set(range(world_size)) - get_withdrawn_ranks()  # those are no longer invited to the run
        nodes.add(rank)
        return cls(host.join(rank), rank, nodes, timeout_s=timeout_s, joins=joins)

    def alive(self) -> tuple[int, ...]:
        """Returns the live nodes, including this one and those that wait to join."""
        return tuple(sorted(process.node for process in self._liveness.find_live_processes().values()))

    def lost(self) -> dict[int, str]:
        """Returns the nodes that the current group has lost, and the reasons."""
        return self._liveness.find_lost_nodes()

    def is_cut_off(self) -> bool:
        """Returns whether the store has long been silent: its host is lost, or this node is cut off."""
        return self._heartbeats.describe_outage() is not None

    def is_called(self) -> bool:
        """Returns whether the current group has ended, or another node has left it for a new one."""
        return self._is_over

    def notes(self) -> Notes:
        """Returns a key-value store of strings that all nodes share; it opens its own connection."""
        return Notes(self._meeting)

    def waiting(self) -> tuple[int, ...]:
        """Returns the nodes that ask to join or to return; the next `regroup` admits them."""
        return self._liveness.find_waiting_nodes()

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
        deadline_s = time.monotonic() + timeout_s  # the store may never answer
        try:
            while thread.is_alive() and (left_s := deadline_s - time.monotonic()) > 0.0:
                if unless is not None and unless():
                    break
                thread.join(min(left_s, _MAX_POLL_S) if unless else left_s)
        finally:
            attempt.is_abandoned = True
        if thread.is_alive():
            self._store = None  # its connection has yet to answer
        if attempt.error is not None:
            raise attempt.error
        if attempt.group is None:
            obstacle = self._heartbeats.describe_outage() or attempt.obstacle
            raise PeerError(f"members: no new group within {timeout_s:g} s: {obstacle}")
        return attempt.group

    def expel(self, reasons: Mapping[int, str]) -> None:
        """Excludes nodes whose values must not spread from the next group; call `regroup` afterwards.

        Each is told its entry in ``reasons``, and rejoins as a node that lacks the model.
        """
        self._expulsion = Expulsion(after=self._generation.number, reasons=dict(reasons))

    def explain(self, error: BaseException) -> PeerError:
        """Converts the ``error`` of an operation of the current group into one that names the lost node.

        gloo blames the peer that closed a connection, often a healthy neighbour. Waits up to 1.5 timeouts for
        the lost node to be identified.
        """
        deadline_s = time.monotonic() + 1.5 * self._timeout_s
        while not (cause := self._find_cause()):
            if time.monotonic() > deadline_s:
                reason = (str(error) or type(error).__name__).splitlines()[0]
                return PeerError(f"all nodes are alive, but an operation has failed: {reason}")
            time.sleep(_POLL_S)
        return PeerError(cause)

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
        durations_s = [process.slow_s for process in self._liveness.list_group_processes()]
        return max([self._heartbeats.slow_s, *durations_s])

    def end_group(self) -> None:
        """Aborts all operations of the current group, at all of its nodes."""
        with self._lock:
            group = self._group
            self._group = None
        if group is not None:
            lifetime.destroy(group)

    def close(self) -> None:
        """Leaves the run: others learn that this node has left."""
        atexit.unregister(self.close)
        with self._renewal_lock:
            self._closed = True
        self.end_group()
        self._heartbeats.close()
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    # ---------------------------------------------------------------------------------------------- liveness

    @property
    def _liveness(self) -> Liveness:
        return Liveness(self.node, self._generation, self._heartbeats, self._timeout_s)

    def _find_cause(self) -> str:
        """Returns why the current group has failed, or "" if that is not known yet."""
        heartbeats = self._heartbeats
        if losses := self._describe_losses():
            return losses
        if reason := heartbeats.generation.left_out.get(self.node):
            return f"the others went on without node {self.node}: {reason}; regroup to return"
        if heartbeats.requested_generation > self._generation.number and not self._liveness.has_suspect():
            return (
                heartbeats.reason
                or self._liveness.describe_resets()
                or "other nodes have left the group to form a new one"
            )
        if resets := self._liveness.describe_resets():
            return resets
        if outage := heartbeats.describe_outage() or self._outage:
            return f"node {self.node} is cut off, or the store's host is gone: {outage}"
        return ""

    def _describe_losses(self) -> str:
        reasons = self.lost()
        if self._expulsion.after == self._generation.number:
            reasons |= self._expulsion.reasons
        return "; ".join(f"node {node} is lost: {reason}" for node, reason in reasons.items())

    def _check_group(self) -> None:
        """Interrupts the current group if it has become unusable. Called on background threads."""
        with self._lock:
            if self._group is None or self._is_over:
                return
            heartbeats = self._heartbeats
            is_outdated = (
                max(heartbeats.requested_generation, heartbeats.generation.number) > self._generation.number
            )
            # A lost process blocks the group if its peers could wait for it forever.
            is_blocked = any(self._liveness.may_block(number) for number in self._generation.starts.values())
            outage = heartbeats.describe_outage()
            if is_outdated or is_blocked or outage or self._liveness.describe_resets():
                self._is_over = True
                self._outage = outage or ""
                lifetime.interrupt(self._group)

    # -------------------------------------------------------------------------------------------- regrouping

    @without_store_logging()
    def _agree(self, attempt: _Attempt) -> None:
        """Takes part in the decision on the next generation until there is a group."""
        last_tried = self._generation.number  # the latest generation that this node has tried to connect
        is_reconnect = self._generation.number > 0
        connect_s = self._timeout_s * max(1.0, len(self._nodes) / 8)  # all pairs of nodes connect
        while not attempt.is_abandoned:
            asked_s = time.monotonic()
            try:
                with self._renewal_lock:
                    if self._closed:
                        return
                    if self._meeting.is_gone:
                        self._renew()
                        last_tried = 0
                if self._heartbeats.number in self._heartbeats.replaced:
                    raise DanceError(f"members: another process has taken over node {self.node}; end one")
                # Reused across groups: torch looks up the host name of each client, which can be slow.
                store = self._store or self._meeting.connect(again=is_reconnect)
                self._store = store
                latest = generation.read(store)
                is_member = latest.starts.get(self.node) == self._heartbeats.number
                if is_member and latest.number > last_tried:
                    last_tried = latest.number
                    attempt.group = self._connect_group(store, latest, connect_s)
                    if attempt.group is not None:
                        return
                    connect_s *= 2.0  # the link may be slow
                    continue
                self._request_generation(store, latest, is_member)
                # If all nodes are ready, this writes the next generation, which the next iteration reads.
                attempt.obstacle = self._make_proposer(attempt).propose(store, latest)
            except RuntimeError as error:
                attempt.obstacle = f"{self._meeting} has failed: {str(error).splitlines()[0]}"
                if self._store is None:  # else its connection may only have been reset
                    time.sleep(_RETRY_S)
                self._store = None
                is_reconnect = True
            except Exception as error:
                attempt.error = error
                return
            self._heartbeats.hurry()
            _pause_polling(attempt.start_s, asked_s)

    def _renew(self) -> None:
        """Moves to the restarted store, and records there which nodes to expect."""
        if not self._meeting.can_renew:
            raise PeerError(f"members: {self._meeting} was started again; start node {self.node} again, too")
        meeting = self._meeting.reopen()
        old_heartbeats = self._heartbeats
        store = meeting.connect()
        generation.initialize(store)
        # A placeholder without processes lists the nodes of the last group, or else the initial ones. It
        # replaces the store's empty generation, unless another node's placeholder came first.
        expected = Generation(
            number=max(1, self._generation.number), expected=self._generation.nodes or self._nodes
        )
        generation.decide(store, before=Generation(), proposal=expected)
        heartbeats = Heartbeats(meeting, self.node, self._timeout_s, self._check_group)
        self._generation = Generation()
        self._meeting = meeting
        self._heartbeats = heartbeats
        self._store = store
        self._renewed = True
        self._arrived_s = time.monotonic()
        old_heartbeats.close()

    def _request_generation(self, store: Store, latest: Generation, is_member: bool) -> None:
        """Tells others that this node waits for the generation after ``latest``.

        A node that is no member of ``latest`` needs the model from a peer, except at the start of a run, or
        if it has just moved to a restarted store and ``latest`` is the placeholder of `_renew`.
        """
        if is_member:
            if self._expulsion.after == latest.number:
                store.set("expelled", json.dumps(asdict(self._expulsion)))
            store.set(
                "called", f"{latest.number + 1} {self._describe_losses() or self._liveness.describe_resets()}"
            )
        elif latest.number > 0 and not (self._renewed and latest.expected):
            self.joins = True  # the others have continued without it
        write_ready(store, self._heartbeats.number, latest.number + 1, self.joins)

    def _make_proposer(self, attempt: _Attempt) -> Proposer:
        return Proposer(
            liveness=self._liveness,
            initial_nodes=self._nodes,
            joins=self.joins,
            min_nodes=attempt.min_nodes,
            start_s=attempt.start_s,
            late_s=attempt.late_s,
            arrived_s=self._arrived_s,
        )

    def _await_addresses(self, latest: Generation) -> list[str]:
        """Returns the addresses of the nodes of ``latest``, once the heartbeats have read them."""
        heartbeats = self._heartbeats
        deadline_s = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline_s:
            registered = heartbeats.replaced.union(heartbeats.processes)
            if registered.issuperset(latest.starts.values()):
                break
            heartbeats.hurry()
            time.sleep(_POLL_S)
        return [process.address for process in heartbeats.processes.values() if process.node in latest.starts]

    def _connect_group(self, store: Store, latest: Generation, connect_s: float) -> Group | None:
        """Returns the group of generation ``latest``, or None if one of its nodes did not come."""
        heartbeats = self._heartbeats
        addresses = self._await_addresses(latest)
        for number in latest.starts.values():
            if (process := heartbeats.processes.get(number)) is not None:
                process.closed_s = math.inf  # the new connection will show whether it is alive
        choose_interface(addresses)  # makes gloo use the network interface that leads to them
        # dance hooks into the creation of groups; this tells those hooks the node of each rank.
        NEW_GROUP_RANKS.set(latest.nodes)
        watch = None
        try:
            watch = Watch(
                PrefixStore(f"watch/{latest.number}", store),
                latest.nodes,
                self.node,
                lambda node: heartbeats.record_closed(latest.starts[node]),
                connect_s=connect_s,
            )
            group = lifetime.make_group(
                PrefixStore("group", store),
                f"dance/members/{latest.number}",
                latest.nodes,
                self.node,
                connect_s=connect_s,
                timeout=self._group_timeout,
            )
        except RuntimeError as error:
            _LOG.warning(
                "node %d did not connect to all of nodes %s (%s); one was lost meanwhile%s",
                self.node,
                ", ".join(str(node) for node in latest.nodes if node != self.node),
                str(error).partition("\n")[0].partition(", keys: ")[0],
                # The hint about firewalls does not apply if one machine relays all traffic.
                "" if NETWORK.is_star else NO_ROUTE,
            )
            if watch is not None:
                watch.close()
            return None
        keep_alive()  # turns on TCP keepalive, since firewalls drop idle connections
        self._adopt_group(latest, group, watch)
        if self._closed:
            self.close()
            return None
        self._check_group()  # handles failures that were detected while connecting
        return Group(
            generation=latest.number,
            nodes=latest.nodes,
            process_group=group,
            joined=latest.joined,
            left_out=latest.left_out,
        )

    def _adopt_group(self, latest: Generation, group: dist.ProcessGroup, watch: Watch) -> None:
        """Makes ``group`` the current one, and forgets the failures of the last."""
        old_watch = self._watch
        self._watch = watch
        if old_watch is not None:
            old_watch.close()
        with self._lock:
            self._generation = latest
            self._group = group
            self._is_over = False
            self._outage = ""
            self._renewed = False
            for process in self._liveness.list_group_processes():
                process.was_reset = False


def _pause_polling(first_poll_s: float, last_poll_s: float) -> None:
    """Sleeps longer if the store answers slowly or the wait is long, to spare slow links and busy hubs."""
    now_s = time.monotonic()
    answer_s = min(now_s - last_poll_s, _RETRY_S)
    backoff_s = min((now_s - first_poll_s) / 10.0, _MAX_POLL_S)
    time.sleep(max(_POLL_S, answer_s, backoff_s))
