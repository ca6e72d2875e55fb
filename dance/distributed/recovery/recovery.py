"""`Recovery`: the one loop that continues training after nodes were lost, have returned or have joined."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import torch

from dance.distributed.members import Group, Members, OutlierError
from dance.distributed.members.spares import SpareStores
from dance.distributed.settings_check import gather_over, gather_settings
from dance.errors import PeerError

_LOG = logging.getLogger("dance.recovery")
_ANSWERS_S = 5.0  # timeout for connecting to a backup store
_LATE = 0.75  # of the wait for a new group; the rest is for connecting without the late nodes
_T = TypeVar("_T")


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
        least: The number of nodes below which the others wait for more.
        wait_s: How long they wait for a new group. After three quarters of it they continue without nodes
            that are alive but busy; those rejoin later.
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
        least: int = 1,
        wait_s: float = 60.0,
        tries: int = 10,
        spares: SpareStores | None = None,
        check: Callable[[], None] = lambda: None,
        report: Callable[[str], None] = _LOG.warning,
    ) -> None:
        self.members = members
        self.check = check
        self.failures = 0
        """Failures in a row without progress, although no node was lost."""
        self._name, self._settings = name, dict(settings)
        self._least, self._wait_s, self._tries = least, wait_s, tries
        self._spares, self._report = spares, report
        self._replica: Replica | None = None
        self._roster: Roster | None = None
        self._reported: Roster | None = None  # the last one that this node has trained in
        self._lost: dict[int, str] = {}  # since then, with the reasons
        self._cause = ""

    @property
    def roster(self) -> Roster:
        """The current group."""
        assert self._roster is not None
        return self._roster

    def enter(self, *, least: int | None = None) -> Roster:
        """Waits for the first group of this node, of ``least`` nodes or more. Call it again for another one.

        Raises ValueError if a run with other settings is in progress.
        """
        return self._meet(None, least or self._least)

    def attach(self, replica: Replica, *, begun: bool = False) -> None:
        """Begins to train ``replica``, which is rebuilt unless all nodes have ``begun`` from equal states."""
        self._replica = replica
        self.members.joins = not begun
        if begun:
            self._settle()
        elif (error := self._repaired()) is not None:
            self.recover(error)

    def changed(self) -> bool:
        """Returns whether a node is lost, asks to join, or has asked for a new group."""
        return bool(self.members.lost() or self.members.waiting() or self.members.is_called())

    def run(self, work: Callable[[], _T]) -> _T:
        """Returns the result of ``work``, which is called again in a new group after each PeerError."""
        while True:
            try:
                return work()
            except AbortError:
                raise
            except PeerError as error:
                failure = error
            self.recover(failure)

    def recover(self, error: Exception | None = None) -> None:
        """Rebuilds the replica in a new group of all live nodes. ``error`` is the failure, if any.

        Raises PeerError if there is no such group in time, or if failures repeat without progress.
        """
        while True:
            self._meet(error, self._least)
            if (error := self._repaired()) is None:
                return

    def _meet(self, error: Exception | None, least: int) -> Roster:
        """Regroups until all nodes of a group have exchanged their statuses."""
        while True:
            self._note(error)
            group = self._regroup(least)
            try:
                roster = self._introduced(group)
                if roster.statuses:
                    self._compare(roster)
            except (PeerError, RuntimeError) as failure:
                error = failure
                continue
            if self._roster is None or _progress(roster) > _progress(self._roster):
                self.failures = 0
            self._roster = roster
            return roster

    def _note(self, error: Exception | None) -> None:
        """Finds the cause of a failure. Raises it if another try is unlikely to help."""
        self.check()
        members = self.members
        if isinstance(error, OutlierError):
            members.expel(error.reasons)
        elif error is not None and not members.waiting():
            explained = members.explain(error)  # waits until the lost node is identified
            self._cause = self._cause or str(explained)
            self.failures = 0 if members.lost() else self.failures + 1
            if self.failures > self._tries:
                raise AbortError(f"{self._name}: {self.failures} failures in a row: {explained}") from error
        self._lost = members.lost() | self._lost

    def _regroup(self, least: int) -> Group:
        former = self.members
        if self._spares is not None and self._roster is not None:
            least = len(self.roster.nodes) // 2 + 1
            if self._spares.host in former.lost() or former.is_cut_off():
                gone = {*former.lost(), self._spares.host}
                former.end_group()
                left = [node for node in self.roster.nodes if node not in gone]
                self.members = Members(self._spares.next(gone, _ANSWERS_S), former.node, left)
        group = self.members.regroup(
            min_nodes=least, timeout_s=self._wait_s, unless=self._checked, late_s=_LATE * self._wait_s
        )
        if self.members is not former:  # a store that is gone takes long to time out
            threading.Thread(target=former.close, daemon=True).start()
        self._lost |= {node: why for node, why in group.left_out.items() if why}
        return group

    def _checked(self) -> bool:
        self.check()
        return False

    def _introduced(self, group: Group) -> Roster:
        status = None if self._replica is None else self._replica.status()
        own = {"status": status, "joins": status is None or self.members.joins, "settings": self._settings}
        given = gather_settings(own, gather_over(group.process_group, torch.device("cpu")))
        told: dict[int, Any] = dict(zip(group.nodes, given or [own] * len(group.nodes), strict=True))
        return Roster(
            group=group,
            statuses={node: each["status"] for node, each in told.items() if each["status"] is not None},
            joined=tuple(node for node, each in told.items() if each["joins"]),
            settings={node: each["settings"] for node, each in told.items()},
        )

    def _compare(self, roster: Roster) -> None:
        """Raises ValueError at a node whose settings differ from the run's, and PeerError at the others."""
        first = (*roster.current, *roster.statuses, *roster.nodes)[0]
        right, own = roster.settings[first], roster.settings[self.members.node]
        if names := [name for name in {**right, **own} if own.get(name) != right.get(name)]:
            self.members.close()
            values = ", ".join(f"{name}={right.get(name)} (here {own.get(name)})" for name in names)
            raise ValueError(
                f"{self._name}: node {first} has other settings: {values}; start this node with the same ones"
            )
        if refused := [node for node, each in roster.settings.items() if each != right]:
            self._lost |= dict.fromkeys(refused, "its settings differ")
            raise PeerError(f"node {refused[0]} has other settings and cannot join")

    def _repaired(self) -> Exception | None:
        """Rebuilds the replica in the current group. Returns the error if that has failed."""
        assert self._replica is not None
        try:
            self._compare(self.roster)
            self._replica.rebuild(self.roster)
        except AbortError:
            raise
        except (PeerError, RuntimeError) as error:
            return error
        self._tell(self.roster)
        self._settle()
        return None

    def _settle(self) -> None:
        self.members.joins = False
        self._reported, self._lost, self._cause = self.roster, {}, ""

    def _tell(self, roster: Roster) -> None:
        """Reports what has changed since this node last trained."""
        if not roster.statuses:
            return
        when = f"after round {max(each['round'] for each in roster.statuses.values())}"
        before = () if self._reported is None else self._reported.nodes
        gone = [node for node in before if node not in roster.nodes or node in roster.joined]
        lines = [
            f"node {node} is lost {when}: {self._lost.get(node, 'it has left')}"
            for node in gone
            if node not in roster.nodes or node in self._lost
        ]
        lines += [f"node {node} joins {when}" for node in roster.joined]
        if not lines and self._cause:
            lines = [f"all nodes go on {when}: {self._cause}"]
        for line in lines:
            self._report(line)


def _progress(roster: Roster) -> int:
    return sum(each["round"] for each in roster.statuses.values())
