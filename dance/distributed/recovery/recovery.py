"""`Recovery`: the one loop that continues training after nodes were lost, have returned or have joined."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypedDict, cast

import torch

import dance
from dance.distributed.groups.settings_check import (
    GroupGather,
    gather_across_versions,
    make_version_error,
)
from dance.distributed.members import Group, Members, OutlierError
from dance.distributed.members.spares import SpareStores
from dance.errors import PeerError, RunEndedError

_LOG = logging.getLogger("dance.recovery")
_SPARE_TIMEOUT_S = 5.0  # timeout for connecting to a backup store
_LATE_SHARE = 0.75  # of the wait for a new group; the rest is for connecting without the late nodes


class AbortError(PeerError):
    """A failure that another group would not repair; `Recovery` passes it on."""


@dataclass(frozen=True, kw_only=True)
class Roster:
    """The statuses and settings that the nodes of a new group have exchanged; equal at all of them."""

    group: Group
    statuses: Mapping[int, Mapping[str, Any]]
    """`Replica.status` by node, of those that have begun to train."""
    joined: tuple[int, ...]
    """The nodes whose models are missing or outdated."""
    settings: Mapping[int, Mapping[str, Any]]

    @property
    def nodes(self) -> tuple[int, ...]:
        return self.group.nodes

    @property
    def current(self) -> tuple[int, ...]:
        """The nodes whose models are up to date."""
        return tuple(node for node in self.nodes if node not in self.joined)


class _Greeting(TypedDict):
    """What each node of a new group tells the others."""

    status: Mapping[str, object] | None
    joins: bool
    settings: Mapping[str, object]


class Replica(Protocol):
    """The training state of one node. How an interrupted round is repaired differs between algorithms."""

    def status(self) -> Mapping[str, Any]:
        """Returns the information that peers need for the repair, as JSON; "round" is its progress."""

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group: repairs the interrupted round, and gives models to nodes that joined.

        All nodes call it together. After PeerError or RuntimeError it is called again with another roster.
        """


class Recovery:
    """Runs the rounds of a replica, and after a failure regroups, compares settings, rebuilds and retries.

        recovery = Recovery(members, "my method", settings)
        roster = recovery.enter()      # tells whether a run is in progress
        recovery.attach(replica)       # which takes a model from a peer, if so
        while training:
            recovery.run(one_round)

    Args:
        members: The nodes of the run.
        name: The prefix of error messages.
        settings: JSON values that must be equal at all nodes. A node that differs gets a ValueError, and the
            others continue.
        min_nodes: The number of nodes below which the others wait for more.
        wait_s: How long they wait for a new group. After three quarters of it they continue without nodes
            that are alive but busy; those rejoin later.
        leader: A node that the others cannot replace. They wait that long for it even if it is silent.
        tries: Failures in a row, without progress and with no node lost, after which the error is raised.
        spares: Backup stores. With them nodes continue only while a majority of the group is left, because
            the others may have regrouped at another store.
        check: Called before and every second during each regrouping; its exceptions end the recovery.
        report: Prints a line about a node that was lost or has joined.
    """

    def __init__(
        self,
        members: Members,
        name: str,
        settings: Mapping[str, Any],
        *,
        min_nodes: int = 1,
        wait_s: float = 60.0,
        leader: int | None = None,
        tries: int = 10,
        spares: SpareStores | None = None,
        check: Callable[[], None] = lambda: None,
        report: Callable[[str], None] = _LOG.warning,
    ) -> None:
        self.members = members
        self.check = check
        self.failures = 0
        """Failures in a row without progress, although no node was lost."""
        self.rejoins = True
        """Whether a node that was left out asks to return at once. If not, `recover` raises DroppedError."""
        self._name = name
        self._settings = dict(settings)
        self._min_nodes = min_nodes
        self._wait_s = wait_s
        self._leader = leader
        self._tries = tries
        self._spares = spares
        self._report = report
        self._replica: Replica | None = None
        self._roster: Roster | None = None
        self._trained_roster: Roster | None = None  # the last one that this node has trained in
        self._lost: dict[int, str] = {}  # since then, with the reasons
        self._cause = ""  # the first failure since then

    @property
    def roster(self) -> Roster:
        """The current group."""
        assert self._roster is not None
        return self._roster

    def enter(self, *, min_nodes: int | None = None) -> Roster:
        """Waits for the first group of this node, of ``min_nodes`` or more. Call it again for another one.

        Raises ValueError if a run with other settings is in progress.
        """
        self.members.is_resuming = True
        return self._meet(None, min_nodes or self._min_nodes)

    def attach(self, replica: Replica, *, begun: bool = False) -> None:
        """Begins to train ``replica``, which is rebuilt unless all nodes have ``begun`` from equal states."""
        self._replica = replica
        self.members.joins = not begun
        if begun:
            self._finish_recovery()
        elif (error := self._try_rebuild()) is not None:
            self.recover(error)

    def record_round(self) -> None:
        """Notes that a round is complete, so that this node's model is the run's, not just a checkpoint."""
        self.members.record_round()

    def changed(self) -> bool:
        """Returns whether a node is lost, asks to join, or has asked for a new group."""
        return bool(self.members.lost() or self.members.waiting() or self.members.is_called())

    def run[T](self, work: Callable[[], T]) -> T:
        """Returns the result of ``work``, which is called again in a new group after each PeerError."""
        while True:
            try:
                result = work()
            except (AbortError, RunEndedError):
                raise
            except PeerError as error:
                failure = error
            else:
                self.record_round()
                return result
            self.recover(failure)

    def recover(self, error: Exception | None = None) -> None:
        """Rebuilds the replica in a new group of all live nodes. ``error`` is the failure, if any.

        Raises PeerError if there is no such group in time, or if failures repeat without progress.
        """
        while True:
            self._meet(error, self._min_nodes)
            if (error := self._try_rebuild()) is None:
                return

    def recover_unless_dropped(self, error: Exception | None) -> None:
        """Like `recover`, but raises DroppedError if the others have gone on without this node."""
        self.rejoins = False
        try:
            self.recover(error)
        finally:
            self.rejoins = True

    def _meet(self, error: Exception | None, min_nodes: int) -> Roster:
        """Regroups until all nodes of a group have exchanged their statuses."""
        while True:
            self._diagnose(error)
            group = self._regroup(min_nodes)
            try:
                roster = self._gather_roster(group)
                if roster.statuses:
                    self._compare_settings(roster)
            except (PeerError, RuntimeError) as failure:
                error = failure
                continue
            if self._roster is None or _sum_rounds(roster) > _sum_rounds(self._roster):
                self.failures = 0
            self._roster = roster
            return roster

    def _diagnose(self, error: Exception | None) -> None:
        """Finds the cause of a failure. Raises it if another try is unlikely to help."""
        self.check()
        members = self.members
        if isinstance(error, OutlierError):
            members.expel(error.reasons)  # the next group leaves out the nodes whose updates were rejected
        elif error is not None and not members.waiting():
            explained = members.explain(error)  # waits until the lost node is identified
            self._cause = self._cause or str(explained)
            self.failures = 0 if members.lost() else self.failures + 1
            if self.failures > self._tries:
                raise AbortError(f"{self._name}: {self.failures} failures in a row: {explained}") from error
        self._lost = members.lost() | self._lost

    def _regroup(self, min_nodes: int) -> Group:
        """Returns a new group of the live nodes, which meet at a spare store if theirs is lost."""
        old_members = self.members
        if self._spares is not None and self._roster is not None:
            min_nodes = len(self.roster.nodes) // 2 + 1
            # `host` is the node that serves the current store; "cut off" means that it does not answer.
            if self._spares.host in old_members.lost() or old_members.is_cut_off():
                self._move_to_spare(self._spares)

        def run_check() -> bool:
            self.check()
            return False  # only its exceptions end the wait

        group = self.members.regroup(
            min_nodes=min_nodes,
            timeout_s=self._wait_s,
            unless=run_check,
            late_s=_LATE_SHARE * self._wait_s,
            leader=self._leader,
            rejoins=self.rejoins,
        )
        self.members.is_resuming = group.is_start
        if self.members is not old_members:  # a store that is gone takes long to time out
            threading.Thread(target=partial(old_members.close, finished=False), daemon=True).start()
        self._lost |= {node: reason for node, reason in group.left_out.items() if reason}
        return group

    def _move_to_spare(self, spares: SpareStores) -> None:
        """Aborts the group, and registers at the first backup store of a surviving node that answers."""
        lost_nodes = {*self.members.lost(), spares.host}
        self.members.end_group()
        survivors = [node for node in self.roster.nodes if node not in lost_nodes]
        store = spares.next(lost_nodes, _SPARE_TIMEOUT_S)
        self.members = Members(store, self.members.node, survivors)

    def _gather_roster(self, group: Group) -> Roster:
        """Exchanges statuses and settings with all nodes of ``group``."""
        status = None if self._replica is None else self._replica.status()
        # As a setting, another version excludes only the node that has it, and the run goes on.
        local_settings = {**self._settings, "version": dance.__version__}
        greeting = _Greeting(
            status=status, joins=status is None or self.members.joins, settings=local_settings
        )
        gathered = gather_across_versions(greeting, GroupGather(group.message_group, torch.device("cpu")))
        # Nothing is gathered if all are equal.
        greetings = cast("list[_Greeting] | None", gathered) or [greeting] * len(group.nodes)
        statuses = {}
        settings = {}
        joined = []
        for node, peer_greeting in zip(group.nodes, greetings, strict=True):
            settings[node] = peer_greeting["settings"]
            if peer_greeting["status"] is not None:
                statuses[node] = peer_greeting["status"]
            if peer_greeting["joins"]:
                joined.append(node)
        return Roster(group=group, statuses=statuses, joined=tuple(joined), settings=settings)

    def _compare_settings(self, roster: Roster) -> None:
        """Raises ValueError at a node whose settings differ from the run's, and PeerError at the others."""
        # The run's settings are those of a node with a current model, or else of one that has trained.
        leader = next(iter(roster.current or roster.statuses or roster.nodes))
        run_settings = roster.settings[leader]
        local_settings = roster.settings[self.members.node]
        run_version = run_settings["version"]
        if run_version != dance.__version__:
            self.members.close(finished=False)
            raise make_version_error(f"{run_version} at node {leader}, {dance.__version__} here", "node")
        differences = []
        for name in {**run_settings, **local_settings}:
            run_value = run_settings.get(name)
            local_value = local_settings.get(name)
            if local_value != run_value:
                differences.append(f"{name}={run_value} (here {local_value})")
        if differences:
            self.members.close(finished=False)
            raise ValueError(
                f"{self._name}: node {leader} has other settings: {', '.join(differences)}; start this node "
                "with the same ones"
            )
        refused_nodes = [node for node, settings in roster.settings.items() if settings != run_settings]
        for node in refused_nodes:
            version = roster.settings[node]["version"]
            if version != run_version:
                error = make_version_error(f"{version} at node {node}, {run_version} here", "node")
                _LOG.warning("dance: node %d cannot join, because %s", node, error)
        if refused_nodes:
            self._lost |= dict.fromkeys(refused_nodes, "its settings differ")
            raise PeerError(f"node {refused_nodes[0]} has other settings and cannot join")

    def _try_rebuild(self) -> Exception | None:
        """Rebuilds the replica in the current group. Returns the error if that has failed."""
        assert self._replica is not None
        try:
            self._compare_settings(self.roster)
            self._replica.rebuild(self.roster)
        except (AbortError, RunEndedError):
            raise
        except (PeerError, RuntimeError) as error:
            return error
        self._report_changes(self.roster)
        self._finish_recovery()
        return None

    def _finish_recovery(self) -> None:
        """Notes that this node has the model, and trains in the current group."""
        self.members.joins = False
        self._trained_roster = self.roster
        self._lost = {}
        self._cause = ""

    def _report_changes(self, roster: Roster) -> None:
        """Reports what has changed since this node last trained."""
        if not roster.statuses:
            return
        last_round = max(status["round"] for status in roster.statuses.values())
        when = f"after round {last_round}"
        previous_nodes = () if self._trained_roster is None else self._trained_roster.nodes
        lines = []
        for node in previous_nodes:
            has_returned = node in roster.joined and node in self._lost
            if node not in roster.nodes or has_returned:
                lines.append(f"node {node} is lost {when}: {self._lost.get(node, 'it has left')}")
        lines += [f"node {node} joins {when}" for node in roster.joined]
        if not lines and self._cause:
            lines = [f"all nodes go on {when}: {self._cause}"]
        for line in lines:
            self._report(line)


def _sum_rounds(roster: Roster) -> int:
    return sum(status["round"] for status in roster.statuses.values())
