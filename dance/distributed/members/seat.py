"""`Seat`: the place of this process in the generations of a run, and the thread that gets it the next one.

A member that wants a new generation writes its number and the reason to the key "called", which ends the
current group at all nodes, and the nodes that it wants excluded to "expelled".
"""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta

import torch.distributed as dist

from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import Store
from dance.distributed.members import generation, mesh
from dance.distributed.members.connection import Meeting
from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import Heartbeats
from dance.distributed.members.interface import NO_ROUTE
from dance.distributed.members.liveness import Liveness
from dance.distributed.members.proposal import Expulsion, Proposer, read_ballot
from dance.distributed.members.records import Ready
from dance.errors import DanceError, PeerError

_LOG = logging.getLogger("dance.members")
_MAX_POLL_S = 1.0  # between calls of `unless`, and at most between polls of the store
_POLL_S = 0.01
_ADMISSION_S = 3.0  # for which a node that joins polls without backing off
_RETRY_S = 0.5  # between tries to reach the store


class DroppedError(PeerError):
    """The others have formed a group without this node, which has not asked to return."""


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
    is_start: bool = False
    """Whether no node has brought a running model, so that the run starts, or resumes from checkpoints."""
    second_group: dist.ProcessGroup | None = field(default=None, repr=False)

    @property
    def message_group(self) -> dist.ProcessGroup:
        """The group of dance's own messages, which share neither order nor timeout with the script's."""
        return self.process_group if self.second_group is None else self.second_group


@dataclass(kw_only=True)
class _Attempt:
    """One call of `Members.regroup`, executed by a background thread."""

    proposer: Proposer
    start_s: float
    rejoins: bool
    error: Exception | None = None
    has_polled: bool = False
    is_abandoned: bool = False
    num_failures: int = 0  # of connecting


class Seat:
    """The group of `Members`, with its connections and heartbeats. `Members` describes the arguments.

    Attributes:
        generation: That of the current group.
        is_new: Whether this process has never been in a group.
        is_over: Whether the operations of the current group were interrupted.
    """

    def __init__(
        self, store: Store, node: int, timeout_s: float, group_timeout: timedelta, *, joins: bool
    ) -> None:
        self.node = node
        self._timeout_s = timeout_s
        self._group_timeout = group_timeout
        self.meeting = Meeting(store, timeout_s)
        self._lock = threading.Lock()
        # The thread of `regroup` may outlive it, and must neither renew twice nor continue after `close`.
        self._renewal_lock = threading.Lock()
        self._closed = False
        # For the same reason only one thread connects at a time, and the next call takes over its group.
        self._connection_lock = threading.Lock()
        self._unclaimed_group: Group | None = None
        self._last_tried = 0  # the latest generation that this node has tried to connect
        self.is_new = True
        self.is_resuming = False
        self.generation = Generation()
        self._mesh: mesh.Mesh | None = None  # its watch outlasts its groups
        self._has_group = False
        self.is_over = False
        self._outage = ""  # why the group is over, if the store was silent
        self._store: Store | None = self.meeting.connect()  # the connection on which nodes regroup
        self.expulsion = Expulsion(after=-1, reasons={})
        self.heartbeats = Heartbeats(self.meeting, node, timeout_s, self._check_group)
        self.joins = joins or self.heartbeats.generation.number > 0

    def regroup(
        self, proposer: Proposer, timeout_s: float, unless: Callable[[], bool] | None, *, rejoins: bool
    ) -> Group:
        """Ends the current group, and waits for the next."""
        self.end_group(keeps_unclaimed=True)
        attempt = _Attempt(proposer=proposer, start_s=time.monotonic(), rejoins=rejoins)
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
        with self._lock:
            group = self._unclaimed_group
            self._unclaimed_group = None
        if group is None:
            obstacle = self.heartbeats.describe_outage() or proposer.obstacle
            raise proposer.error_type(f"members: no new group within {timeout_s:g} s: {obstacle}")
        return group

    def close(self, record_finish: Callable[[], None] | None) -> None:
        """Leaves the run. ``record_finish`` is called first, if this node is still in it with the model."""
        with self._renewal_lock:
            if record_finish is not None and not self._closed and not self.joins:
                record_finish()
            self._closed = True
        self.end_group()
        self.heartbeats.close()
        if self._mesh is not None:
            self._mesh.close()
            self._mesh = None

    def end_group(self, *, keeps_unclaimed: bool = False) -> None:
        with self._lock:
            if keeps_unclaimed and self._unclaimed_group is not None and not self.is_over:
                return
            open_mesh = self._mesh if self._has_group else None
            self._has_group = False
            self._unclaimed_group = None
        if open_mesh is not None:
            open_mesh.destroy_groups()

    # ---------------------------------------------------------------------------------------------- liveness

    @property
    def liveness(self) -> Liveness:
        return Liveness(self.node, self.generation, self.heartbeats, self._timeout_s)

    def find_cause(self) -> str:
        """Returns why the current group has failed, or "" if that is not known yet."""
        heartbeats = self.heartbeats
        if losses := self._describe_losses():
            return losses
        if reason := heartbeats.generation.left_out.get(self.node):
            return f"the others went on without node {self.node}: {reason}; regroup to return"
        if heartbeats.requested_generation > self.generation.number and not self.liveness.has_suspect():
            return (
                heartbeats.reason
                or self.liveness.describe_resets()
                or "other nodes have left the group to form a new one"
            )
        if resets := self.liveness.describe_resets():
            return resets
        if outage := heartbeats.describe_outage() or self._outage:
            return f"node {self.node} is cut off, or the store's host is gone: {outage}"
        return ""

    def _describe_losses(self) -> str:
        reasons = self.liveness.find_lost_nodes()
        if self.expulsion.after == self.generation.number:
            reasons |= self.expulsion.reasons
        return "; ".join(f"node {node} is lost: {reason}" for node, reason in reasons.items())

    def _check_group(self) -> None:
        """Interrupts the current group if it has become unusable. Called on background threads."""
        with self._lock:
            if self._mesh is None or not self._has_group or self.is_over:
                return
            heartbeats = self.heartbeats
            is_outdated = (
                max(heartbeats.requested_generation, heartbeats.generation.number) > self.generation.number
            )
            # A lost process blocks the group if its peers could wait for it forever.
            is_blocked = any(self.liveness.may_block(number) for number in self.generation.starts.values())
            outage = heartbeats.describe_outage()
            if is_outdated or is_blocked or outage or self.liveness.describe_resets():
                self.is_over = True
                self._outage = outage or ""
                self._mesh.interrupt()

    # -------------------------------------------------------------------------------------------- regrouping

    @without_store_logging()
    def _agree(self, attempt: _Attempt) -> None:
        """Takes part in the decision on the next generation until there is a group."""
        is_reconnect = not self.is_new
        while not attempt.is_abandoned:
            asked_s = time.monotonic()
            try:
                with self._connection_lock, self._renewal_lock:
                    if self._closed or self._unclaimed_group is not None or attempt.is_abandoned:
                        return
                    if self.meeting.is_gone:
                        self._renew()
                if self.heartbeats.number in self.heartbeats.replaced:
                    raise DanceError(f"members: another process has taken over node {self.node}; end one")
                # Reused across groups: torch looks up the host name of each client, which can be slow.
                store = self._store or self.meeting.connect(again=is_reconnect)
                self._store = store
                if self._poll(store, attempt):
                    continue
            except RuntimeError as error:
                attempt.proposer.obstacle = f"{self.meeting} has failed: {str(error).splitlines()[0]}"
                if self._store is None:  # else its connection may only have been reset
                    time.sleep(_RETRY_S)
                self._store = None
                is_reconnect = True
            except Exception as error:
                attempt.error = error
                return
            self.heartbeats.hurry()
            # A node that joins learns of its admission by polling, while all others wait for it.
            pause_polling(attempt.start_s + (_ADMISSION_S if self.joins else 0.0), asked_s)

    def _poll(self, store: Store, attempt: _Attempt) -> bool:
        """Connects, or asks for the next generation, or proposes it. Returns False if it can only wait."""
        known = self.heartbeats.generation
        if not attempt.has_polled and known.number == self._last_tried and self._is_member_of(known):
            self._request_generation(store, known)  # so that the first ballot has it
        attempt.has_polled = True
        ballot = read_ballot(store, self.heartbeats.processes)
        if self._enter_generation(store, ballot.latest, attempt):
            return True
        if not attempt.rejoins and ballot.latest.starts and not self._is_member_of(ballot.latest):
            if self.heartbeats.generation.number < ballot.latest.number:
                return False  # the caller will ask the heartbeats who is training
            raise DroppedError(f"members: the others have gone on without node {self.node}")
        request = self._request_generation(store, ballot.latest)
        if ballot.requests.get(self.heartbeats.number) != request:
            return True
        proposal = attempt.proposer.propose(ballot, self.liveness, request)
        if proposal is not None:
            winner = generation.parse(generation.decide(store, ballot.text, proposal))
            self._enter_generation(store, winner, attempt)
        return proposal is not None

    def _enter_generation(self, store: Store, latest: Generation, attempt: _Attempt) -> bool:
        """Connects if ``latest`` is new and has this process. Returns False if a later one is needed."""
        with self._connection_lock:
            if attempt.is_abandoned:
                return True
            if latest.starts.get(self.node) != self.heartbeats.number or latest.number <= self._last_tried:
                return False
            self._last_tried = latest.number
            self._connect_group(store, latest, attempt)
            return True

    def _renew(self) -> None:
        """Moves to the restarted store, and records there the last generation that this node knows."""
        if not self.meeting.can_renew:
            raise PeerError(f"members: {self.meeting} was started again; start node {self.node} again, too")
        meeting = self.meeting.reopen()
        store = meeting.connect()
        old_heartbeats = self.heartbeats
        last = max(old_heartbeats.generation, self.generation, key=lambda known: known.number)
        if last.number > 0:
            is_member = self._is_member_of(last)
            self.joins = self.joins or not is_member
            is_certain = last.is_certain and is_member and not self.liveness.may_be_dropped()
            placeholder = replace(
                last, starts={}, left_out={}, expected=last.nodes, is_certain=is_certain, has_moved=True
            )
            generation.restore(store, placeholder)
        heartbeats = Heartbeats(
            meeting, self.node, self._timeout_s, self._check_group, old_heartbeats.history
        )
        self.generation = Generation()
        self._last_tried = 0
        self.meeting = meeting
        self.heartbeats = heartbeats
        self._store = store
        old_heartbeats.close()

    def _is_member_of(self, latest: Generation) -> bool:
        if latest.expected:  # a restarted store has numbered the processes anew
            return self.node in latest.expected and not self.is_new
        return latest.starts.get(self.node) == self.heartbeats.number

    def _request_generation(self, store: Store, latest: Generation) -> Ready:
        """Tells the others that this node waits for the generation after ``latest``."""
        if self._is_member_of(latest):
            if self.expulsion.after == latest.number:
                store.set("expelled", json.dumps(asdict(self.expulsion)))
            reason = self._describe_losses() or self.liveness.describe_resets()
            store.set("called", f"{latest.number + 1} {reason}")
        elif latest.number > 0:
            self.joins = True  # the others have continued without it
        request = Ready(
            generation=latest.number + 1,
            joins=self.joins,
            is_resuming=self.is_resuming,
            is_new=self.is_new,
        )
        store.set(f"ready/{self.heartbeats.number}", request.to_text())
        return request

    def _await_addresses(self, latest: Generation) -> list[str]:
        """Returns the addresses of the nodes of ``latest``, once the heartbeats have read them."""
        heartbeats = self.heartbeats
        deadline_s = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline_s:
            registered = heartbeats.replaced.union(heartbeats.processes)
            if registered.issuperset(latest.starts.values()):
                break
            heartbeats.hurry()
            time.sleep(_POLL_S)
        return [process.address for process in heartbeats.processes.values() if process.node in latest.starts]

    def _connect_group(self, store: Store, latest: Generation, attempt: _Attempt) -> None:
        """Makes the group of ``latest`` the current one, unless one of its nodes does not come."""
        heartbeats = self.heartbeats
        addresses = self._await_addresses(latest)
        for number in latest.starts.values():
            if (process := heartbeats.processes.get(number)) is not None:
                process.closed_s = math.inf  # the new connection will show whether it is alive
        liveness = replace(self.liveness, generation=latest)

        def is_cancelled() -> bool:
            has_lost_node = any(liveness.may_block(number) for number in latest.starts.values())
            return self._closed or heartbeats.generation.number > latest.number or has_lost_node

        # All pairs of nodes connect, and a failure may mean that the link is slow.
        connect_s = self._timeout_s * max(1.0, len(latest.nodes) / 8) * 2.0**attempt.num_failures
        try:
            new_mesh = mesh.connect(
                store,
                latest,
                self.node,
                addresses=addresses,
                on_closed=lambda node: heartbeats.record_closed(latest.starts[node]),
                connect_s=connect_s,
                timeout=self._group_timeout,
                is_cancelled=is_cancelled,
            )
        except RuntimeError as error:
            if not is_cancelled():
                attempt.num_failures += 1
                _warn_about_connection(self.node, latest, error)
            return
        self._adopt_group(latest, new_mesh)
        if self._closed:
            self.close(None)
        self._check_group()  # handles failures that were detected while connecting

    def _adopt_group(self, latest: Generation, new_mesh: mesh.Mesh) -> None:
        """Makes ``new_mesh`` the current one, and forgets the failures of the last."""
        if self._mesh is not None:
            self._mesh.close()
        with self._lock:
            self.generation = latest
            self._mesh = new_mesh
            self._has_group = True
            self.is_new = False
            self.is_over = False
            self._outage = ""
            for process in self.liveness.list_group_processes():
                process.was_reset = False
            self._unclaimed_group = Group(
                generation=latest.number,
                nodes=latest.nodes,
                process_group=new_mesh.process_group,
                second_group=new_mesh.message_group,
                joined=latest.joined,
                left_out=dict(latest.left_out),
                is_start=latest.is_start,
            )


def _warn_about_connection(node: int, latest: Generation, error: RuntimeError) -> None:
    _LOG.warning(
        "node %d did not connect to all of nodes %s (%s); one was lost meanwhile%s",
        node,
        ", ".join(str(peer) for peer in latest.nodes if peer != node),
        str(error).partition("\n")[0].partition(", keys: ")[0],
        # The hint about firewalls does not apply if one machine relays all traffic.
        "" if NETWORK.is_star else NO_ROUTE,
    )


def pause_polling(first_poll_s: float, last_poll_s: float) -> None:
    """Sleeps longer if the store answers slowly or the wait is long, to spare slow links and busy hubs."""
    now_s = time.monotonic()
    waited_s = now_s - first_poll_s
    answer_s = min(now_s - last_poll_s, _RETRY_S) if waited_s > _MAX_POLL_S else 0.0
    backoff_s = min(waited_s / 10.0, _MAX_POLL_S)
    time.sleep(max(_POLL_S, answer_s, backoff_s))
