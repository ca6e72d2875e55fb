"""`Members`: tracks live and lost nodes, and forms new process groups of the live ones.

A member that wants a new generation writes its number and the reason to the key "called", which ends the
current group at all nodes, and the nodes that it wants excluded to "expelled".
"""

from __future__ import annotations

import atexit
import json
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta

import torch.distributed as dist

from dance.base import slurm
from dance.base.launch import check_launcher_variables
from dance.base.site_names import get_withdrawn_ranks
from dance.distributed.members import generation, mesh
from dance.distributed.members.connection import Meeting, Notes
from dance.distributed.members.generation import Generation
from dance.distributed.members.heartbeats import Heartbeats
from dance.distributed.members.interface import NO_ROUTE
from dance.distributed.members.liveness import Liveness
from dance.distributed.members.proposal import Expulsion, Proposer, read_ballot
from dance.distributed.members.records import History, Ready
from dance.distributed.sockets import NETWORK
from dance.distributed.store_logging import without_store_logging
from dance.distributed.torch_internals import Store
from dance.errors import DanceError, PeerError

_LOG = logging.getLogger("dance.members")
_MAX_POLL_S = 1.0  # between calls of `unless`, and at most between polls of the store
_POLL_S = 0.01
_LOADING_S = 10.0  # for which a node without a checkpoint waits for those of the others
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
    error: Exception | None = None
    has_polled: bool = False
    is_abandoned: bool = False
    num_failures: int = 0  # of connecting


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
        self._nodes = frozenset(nodes)
        self._timeout_s = timeout_s
        self._group_timeout = group_timeout or dist.default_pg_timeout
        self._meeting = Meeting(store, timeout_s)
        self._lock = threading.Lock()
        # The thread of `regroup` may outlive it, and must neither renew twice nor continue after `close`.
        self._renewal_lock = threading.Lock()
        self._closed = False
        # For the same reason only one thread connects at a time, and the next call takes over its group.
        self._connection_lock = threading.Lock()
        self._unclaimed_group: Group | None = None
        self._last_tried = 0  # the latest generation that this node has tried to connect
        self._is_new = True  # it has never been in a group
        self._is_resuming = False
        self._num_rounds = 0
        self._num_saved_rounds = 0
        self._generation = Generation()
        self._mesh: mesh.Mesh | None = None  # its watch outlasts its groups
        self._has_group = False
        self._is_over = False  # the group's operations were interrupted
        self._outage = ""  # why, if the store was silent
        self._store: Store | None = None  # the connection on which nodes regroup
        self._expulsion = Expulsion(after=-1, reasons={})
        self._heartbeats = Heartbeats(self._meeting, node, timeout_s, self._check_group)
        atexit.register(self._close_at_exit)  # threads must not wake up in an interpreter that is gone
        self._joins = joins or self._heartbeats.generation.number > 0

    @classmethod
    def from_env(cls, *, timeout_s: float = 5.0, joins: bool = False) -> Members:
        """Returns the members of a run that RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT describe.

        It replaces ``init_process_group``, which a restarted process cannot call again: the first `regroup`
        creates the default group. The store is torchrun's, or else a separate process on the machine of rank
        0, which survives when rank 0 is killed (see `dance.distributed.members.host`). Under srun, Slurm's
        variables stand in for those that are not set.

        Raises:
            ValueError: A variable is missing.
        """
        from dance.distributed.members import host  # imported late, since it also runs as a program

        slurm.export_torchrun_variables()
        check_launcher_variables()
        rank = int(os.environ["RANK"])
        world_size = max(int(os.environ["WORLD_SIZE"]), rank + 1)
        nodes = set(range(world_size)) - get_withdrawn_ranks()  # those are no longer invited to the run
        nodes.add(rank)
        return cls(host.join(rank), rank, nodes, timeout_s=timeout_s, joins=joins)

    @property
    def joins(self) -> bool:
        """Whether this node lacks the model. Set it to False once the node has received it from a peer."""
        return self._joins

    @joins.setter
    def joins(self, joins: bool) -> None:
        self._joins = joins
        self._record_training()

    @property
    def is_resuming(self) -> bool:
        """Set it from before the first `regroup` until the first round, if checkpoints are loaded between.

        The loss of the node with the newest checkpoint then makes the others wait for it.
        """
        return self._is_resuming

    @is_resuming.setter
    def is_resuming(self, is_resuming: bool) -> None:
        self._is_resuming = is_resuming
        self._record_training()

    def expects_checkpoint(self) -> bool:
        """Tells a starting group that this node has no checkpoint; returns whether to regroup for another's.

        It waits a while for the others, who say the same, or load theirs and regroup.
        """
        if not self._is_resuming:
            return False
        keys = {node: f"empty/{self._generation.number}/{node}" for node in self._generation.nodes}
        notes = self.notes()
        start_s = time.monotonic()
        with suppress(RuntimeError):  # a lost store makes all nodes regroup
            notes.set(keys[self.node], "yes")
            while not self._is_over:
                asked_s = time.monotonic()
                if notes.get_all(list(keys.values())) is not None:
                    return False
                if asked_s - start_s > _LOADING_S:  # they are slow, or do not resume at all
                    return self._generation.number > 1
                _pause_polling(start_s, asked_s)
        return True

    def record_round(self) -> None:
        """Notes that a round is complete, so that this node's model is the run's, not just a checkpoint."""
        self._num_rounds += 1
        self.is_resuming = False

    def record_checkpoint(self, step: int) -> None:
        """Notes that this node has the model of ``step`` on disk. A restart needs a node with the newest."""
        self._num_saved_rounds = self._num_rounds
        self._publish(replace(self._heartbeats.history, checkpoint=step))

    def end_run(self, *, resumable: bool = False) -> None:
        """Declares the run complete: the current group stays usable, but `regroup` raises RunEndedError.

        Pass ``resumable`` if it may only have been stopped. New processes can then restart it.
        """
        history = self._heartbeats.history
        self._publish(replace(history, ended_in=self._generation.number, is_resumable=resumable))

    def alive(self) -> tuple[int, ...]:
        """Returns the live nodes, including this one and those that wait to join."""
        return tuple(sorted(process.node for process in self._liveness.find_live_processes().values()))

    def training(self) -> tuple[int, ...]:
        """Returns the live nodes of the run's latest group, which lacks this one if it is new or dropped."""
        return self._liveness.find_training_nodes()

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
        leader: int | None = None,
    ) -> Group:
        """Agrees with all live nodes on the new membership, and returns the new group.

        All of them call it; at nodes that have not yet, operations of the previous group fail. Raises
        PeerError if that takes longer than ``timeout_s``, or once ``unless``, which is polled every second,
        returns True. It waits for at least ``min_nodes`` nodes (default 1; ``least`` is its earlier name).
        Live nodes that have not called it after ``late_s`` are left out, if a node with the model has; they
        rejoin when they call it. Until then the node ``leader`` is awaited even if it is silent.

        If no live node has the running model, it waits up to 12 heartbeat timeouts for all nodes, and beyond
        that for those with the newest work. Raises RunEndedError if the run has ended without this node.
        """
        self._end_group(keeps_unclaimed=True)
        proposer = Proposer(
            self._nodes,
            min_nodes=least if min_nodes is None else min_nodes,
            timeout_s=timeout_s,
            late_s=late_s,
            leader=leader,
        )
        attempt = _Attempt(proposer=proposer, start_s=time.monotonic())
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
            obstacle = self._heartbeats.describe_outage() or proposer.obstacle
            raise proposer.error_type(f"members: no new group within {timeout_s:g} s: {obstacle}")
        self._record_training()
        return group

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
        self._end_group(keeps_unclaimed=False)

    def close(self, *, finished: bool | None = None, resumable: bool = False) -> None:
        """Leaves the run, which has ended if this node has ``finished`` and no other member goes on.

        By default it has finished unless an exception is being handled. As it may only have been stopped,
        the run is then ``resumable``: new processes with its newest work can restart it.
        """
        atexit.unregister(self._close_at_exit)
        if finished is None:
            finished = sys.exc_info()[1] is None
            resumable = True
        with self._renewal_lock:
            if finished and not self._closed and not self._joins:
                self._record_finish(resumable=resumable)
            self._closed = True
        self.end_group()
        self._heartbeats.close()
        if self._mesh is not None:
            self._mesh.close()
            self._mesh = None

    def _close_at_exit(self) -> None:
        self.close(finished=not hasattr(sys, "last_value"), resumable=True)  # an uncaught exception sets it

    def _end_group(self, *, keeps_unclaimed: bool) -> None:
        with self._lock:
            if keeps_unclaimed and self._unclaimed_group is not None and not self._is_over:
                return
            open_mesh = self._mesh if self._has_group else None
            self._has_group = False
            self._unclaimed_group = None
        if open_mesh is not None:
            open_mesh.destroy_groups()

    # ----------------------------------------------------------------------------------------------- history

    @property
    def _has_running_model(self) -> bool:
        return not (self._is_new or self._joins or self._is_resuming)

    def _record_training(self) -> None:
        history = self._heartbeats.history
        if self._has_running_model and self._generation.number not in (0, history.trained_in):
            self._publish(replace(history, trained_in=self._generation.number))

    def _record_finish(self, *, resumable: bool) -> None:
        history = self._heartbeats.history
        number = self._generation.number
        if history.ended_in != number:  # or else `end_run` has decided
            history = replace(history, is_resumable=resumable)
        is_saved = self._num_saved_rounds == self._num_rounds > 0
        self._publish(replace(history, finished_in=number, is_saved=is_saved))

    def _publish(self, history: History) -> None:
        self._heartbeats.history = history
        self._heartbeats.hurry()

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
            if self._mesh is None or not self._has_group or self._is_over:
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
                self._mesh.interrupt()

    # -------------------------------------------------------------------------------------------- regrouping

    @without_store_logging()
    def _agree(self, attempt: _Attempt) -> None:
        """Takes part in the decision on the next generation until there is a group."""
        is_reconnect = not self._is_new
        while not attempt.is_abandoned:
            asked_s = time.monotonic()
            try:
                with self._connection_lock, self._renewal_lock:
                    if self._closed or self._unclaimed_group is not None or attempt.is_abandoned:
                        return
                    if self._meeting.is_gone:
                        self._renew()
                if self._heartbeats.number in self._heartbeats.replaced:
                    raise DanceError(f"members: another process has taken over node {self.node}; end one")
                # Reused across groups: torch looks up the host name of each client, which can be slow.
                store = self._store or self._meeting.connect(again=is_reconnect)
                self._store = store
                if self._poll(store, attempt):
                    continue
            except RuntimeError as error:
                attempt.proposer.obstacle = f"{self._meeting} has failed: {str(error).splitlines()[0]}"
                if self._store is None:  # else its connection may only have been reset
                    time.sleep(_RETRY_S)
                self._store = None
                is_reconnect = True
            except Exception as error:
                attempt.error = error
                return
            self._heartbeats.hurry()
            _pause_polling(attempt.start_s, asked_s)

    def _poll(self, store: Store, attempt: _Attempt) -> bool:
        """Connects, or asks for the next generation, or proposes it. Returns False if it can only wait."""
        known = self._heartbeats.generation
        if not attempt.has_polled and known.number == self._last_tried and self._is_member_of(known):
            self._request_generation(store, known)  # so that the first ballot has it
        attempt.has_polled = True
        ballot = read_ballot(store, self._heartbeats.processes)
        if self._enter_generation(store, ballot.latest, attempt):
            return True
        request = self._request_generation(store, ballot.latest)
        if ballot.requests.get(self._heartbeats.number) != request:
            return True
        proposal = attempt.proposer.propose(ballot, self._liveness, request)
        if proposal is not None:
            winner = generation.parse(generation.decide(store, ballot.text, proposal))
            self._enter_generation(store, winner, attempt)
        return proposal is not None

    def _enter_generation(self, store: Store, latest: Generation, attempt: _Attempt) -> bool:
        """Connects if ``latest`` is new and has this process. Returns False if a later one is needed."""
        with self._connection_lock:
            if attempt.is_abandoned:
                return True
            if latest.starts.get(self.node) != self._heartbeats.number or latest.number <= self._last_tried:
                return False
            self._last_tried = latest.number
            self._connect_group(store, latest, attempt)
            return True

    def _renew(self) -> None:
        """Moves to the restarted store, and records there the last generation that this node knows."""
        if not self._meeting.can_renew:
            raise PeerError(f"members: {self._meeting} was started again; start node {self.node} again, too")
        meeting = self._meeting.reopen()
        store = meeting.connect()
        old_heartbeats = self._heartbeats
        last = max(old_heartbeats.generation, self._generation, key=lambda known: known.number)
        if last.number > 0:
            is_member = self._is_member_of(last)
            self._joins = self._joins or not is_member
            is_certain = last.is_certain and is_member and not self._liveness.may_be_dropped()
            placeholder = replace(
                last, starts={}, left_out={}, expected=last.nodes, is_certain=is_certain, has_moved=True
            )
            generation.restore(store, placeholder)
        heartbeats = Heartbeats(
            meeting, self.node, self._timeout_s, self._check_group, old_heartbeats.history
        )
        self._generation = Generation()
        self._last_tried = 0
        self._meeting = meeting
        self._heartbeats = heartbeats
        self._store = store
        old_heartbeats.close()

    def _is_member_of(self, latest: Generation) -> bool:
        if latest.expected:  # a restarted store has numbered the processes anew
            return self.node in latest.expected and not self._is_new
        return latest.starts.get(self.node) == self._heartbeats.number

    def _request_generation(self, store: Store, latest: Generation) -> Ready:
        """Tells the others that this node waits for the generation after ``latest``."""
        if self._is_member_of(latest):
            if self._expulsion.after == latest.number:
                store.set("expelled", json.dumps(asdict(self._expulsion)))
            reason = self._describe_losses() or self._liveness.describe_resets()
            store.set("called", f"{latest.number + 1} {reason}")
        elif latest.number > 0:
            self._joins = True  # the others have continued without it
        request = Ready(
            generation=latest.number + 1,
            joins=self._joins,
            is_resuming=self._is_resuming,
            is_new=self._is_new,
        )
        store.set(f"ready/{self._heartbeats.number}", request.to_text())
        return request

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

    def _connect_group(self, store: Store, latest: Generation, attempt: _Attempt) -> None:
        """Makes the group of ``latest`` the current one, unless one of its nodes does not come."""
        heartbeats = self._heartbeats
        addresses = self._await_addresses(latest)
        for number in latest.starts.values():
            if (process := heartbeats.processes.get(number)) is not None:
                process.closed_s = math.inf  # the new connection will show whether it is alive
        liveness = replace(self._liveness, generation=latest)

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
            self.close()
        self._check_group()  # handles failures that were detected while connecting

    def _adopt_group(self, latest: Generation, new_mesh: mesh.Mesh) -> None:
        """Makes ``new_mesh`` the current one, and forgets the failures of the last."""
        if self._mesh is not None:
            self._mesh.close()
        with self._lock:
            self._generation = latest
            self._mesh = new_mesh
            self._has_group = True
            self._is_new = False
            self._is_over = False
            self._outage = ""
            for process in self._liveness.list_group_processes():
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


def _pause_polling(first_poll_s: float, last_poll_s: float) -> None:
    """Sleeps longer if the store answers slowly or the wait is long, to spare slow links and busy hubs."""
    now_s = time.monotonic()
    waited_s = now_s - first_poll_s
    answer_s = min(now_s - last_poll_s, _RETRY_S) if waited_s > _MAX_POLL_S else 0.0
    backoff_s = min(waited_s / 10.0, _MAX_POLL_S)
    time.sleep(max(_POLL_S, answer_s, backoff_s))
