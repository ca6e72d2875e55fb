"""The training script of a node. Its model is its history: the serial of the group that took each step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import cast

from dance.distributed.members import Members
from dance.distributed.recovery import AbortError, Recovery, Roster
from dance.errors import PeerError, RunEndedError

from .clock import Clock, Process
from .mesh import Mesh, Party
from .oracle import History, Oracle
from .schedule import MESSAGE_TIMEOUT_S, TIMEOUT_S, Schedule
from .store import TCPStore

_STEP_S = 0.15
_LOAD_S = 0.1


class InterruptError(Exception):
    """Stands for KeyboardInterrupt, which must still stop the search itself."""


@dataclass
class Disk:
    history: History = ()
    rounds: int = 0  # of a synchronous run
    is_full: bool = False


@dataclass(kw_only=True)
class Program:
    """One process, and the replica of its `Recovery`."""

    process: Process
    schedule: Schedule
    disk: Disk
    clock: Clock
    oracle: Oracle
    on_round: Callable[[], None]
    history: History = ()
    pending_error: Exception | None = None  # raised at the next opportunity
    is_done: bool = False  # it has finished the run, or was told that it has ended

    def run(self) -> None:
        try:
            members = self._register()
        except RuntimeError as error:
            self._log(f"exits, since the store has failed: {error}")
            return
        try:
            party = self._train(members)
        except RunEndedError:
            self.is_done = True
            self.oracle.record_told(self.process)
            members.close()
        except (PeerError, InterruptError) as error:
            self._log(f"exits: {error}")
            self.oracle.record_exit(self.process)
            members.close()
        else:
            self.is_done = True
            self.oracle.record_finish(self.process, party, self.history)
            if self.process.node == self.schedule.leader:
                members.end_run(resumable=self.schedule.is_resumable)
            members.close(finished=True, resumable=self.schedule.is_resumable)

    def status(self) -> dict[str, int]:
        return {"round": len(self.history)}

    def rebuild(self, roster: Roster) -> None:
        """Takes the longest history, as local SGD does; of several, that of a node that has stayed."""
        mesh = cast(Mesh, roster.group.message_group)
        self.oracle.record_group(mesh.party)
        if self.schedule.leader not in (None, *roster.nodes):
            raise AbortError("the leader is lost")
        histories = dict(zip(roster.nodes, mesh.gather(self.history), strict=True))
        source = max(roster.nodes, key=lambda node: (len(histories[node]), node in roster.current))
        self.history = histories[source]

    def _register(self) -> Members:
        store = TCPStore("host", 29500, timeout=timedelta(minutes=5))
        timeout = timedelta(seconds=MESSAGE_TIMEOUT_S)
        return Members(
            store, self.process.node, self.schedule.nodes, timeout_s=TIMEOUT_S, group_timeout=timeout
        )

    def _train(self, members: Members) -> Party:
        """Returns the last group."""
        schedule = self.schedule
        recovery = Recovery(
            members,
            "toy",
            {},
            wait_s=schedule.wait_s,
            leader=schedule.leader,
            check=self._check,
            report=self._log,
        )
        self._retry(recovery.enter, recovery.enter)
        self._retry(lambda: recovery.attach(self), recovery.recover)
        self._resume(recovery)
        while len(self.history) < schedule.steps:
            self._retry(lambda: self._step(recovery), recovery.recover)
        return cast(Mesh, recovery.roster.group.message_group).party

    def _resume(self, recovery: Recovery) -> None:
        """Loads the checkpoint, which local SGD also does only after its first group."""
        self.clock.sleep(_LOAD_S)
        if self.disk.history:
            self._record_checkpoint(recovery.members, "finds")
        if len(self.disk.history) > len(self.history):
            self.history = self.disk.history
            self._retry(recovery.recover, recovery.recover)

    def _step(self, recovery: Recovery) -> None:
        self.clock.sleep(_STEP_S)
        self._check()
        if recovery.changed():
            recovery.recover()
        recovery.run(lambda: self._average(cast(Mesh, recovery.roster.group.message_group)))
        if len(self.history) % self.schedule.save_every == 0 and not self.disk.is_full:
            self.disk.history = self.history
            self._record_checkpoint(recovery.members, "saves")
        self.on_round()

    def _average(self, mesh: Mesh) -> None:
        if len(self.history) == self.schedule.steps:  # a peer had completed the last round
            return
        try:
            histories = mesh.gather(self.history)
        except RuntimeError as error:
            raise PeerError(str(error)) from error
        self.history = (*self.history, mesh.party.serial)
        self.oracle.record_round(self.process, mesh.party, histories)

    def _record_checkpoint(self, members: Members, verb: str) -> None:
        step = len(self.disk.history)
        self._log(f"{verb} step {step}")
        self.oracle.record_checkpoint(self.process, step)
        members.record_checkpoint(step)

    def _retry(self, first_try: Callable[[], object], later_try: Callable[[], object]) -> None:
        action = first_try
        while True:
            try:
                action()
                return
            except PeerError as error:
                if isinstance(error, (AbortError, RunEndedError)) or not self.schedule.retries:
                    raise
                self._log(f"tries again: {error}")
            action = later_try

    def _check(self) -> None:
        if (error := self.pending_error) is not None:
            self.pending_error = None
            raise error

    def _log(self, text: str) -> None:
        self.oracle.log(f"node {self.process.node}: {text}")
