"""Keeps a process training while other nodes are lost and return."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from dance.base.launch import is_orphaned
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.recovery import AbortError, Replica, Roster
from dance.errors import PeerError, RunEndedError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.session.rendezvous import Rendezvous, RestartError
from dance.gan.builtin.session.session import Session


class Attendance:
    """A node's part in `Recovery`. Without the hub all nodes restart from a checkpoint (`RestartError`)."""

    def __init__(self, session: Session, rendezvous: Rendezvous) -> None:
        assert isinstance(session.exchange, ProcessGroupExchange)
        self.rendezvous = rendezvous
        self.exchange = session.exchange
        self._session = session
        self._has_announced_wait = False
        self._has_delivered = False  # whether node 0 has all it needs from this node to finish

    def run(self, replica: Replica, train: Callable[[], bool]) -> None:
        """Calls `train`, which returns whether it was interrupted, until it ends at all remaining nodes."""
        recovery = self.rendezvous.recovery
        recovery.check = self._check_recoverable
        try:
            recovery.attach(replica, begun=not self.rendezvous.is_late)
            recovery.run(partial(self._train_and_finish, train))
        except RunEndedError:  # The hub has ended the run while this node was regrouping.
            if not self._has_delivered:
                raise
            self.rendezvous.end()

    def _train_and_finish(self, train: Callable[[], bool]) -> None:
        """Trains, and waits until node 0 has written its files: it may need the others once more."""
        self._has_delivered = False
        is_interrupted = train()
        self._has_delivered = True
        wait_for_all_nodes = partial(self.exchange.any, False)
        if is_interrupted:
            # The run is not marked as ended, because torchrun stops all nodes to start them again.
            with suppress(PeerError):
                wait_for_all_nodes()
        elif self.rendezvous.node == HUB:
            self.rendezvous.end()
            with suppress(PeerError):
                wait_for_all_nodes()
        else:
            wait_for_all_nodes()
            self.rendezvous.end()

    def check_group(self) -> None:
        """Raises PeerError if a node is lost or has returned, which makes `Recovery` regroup."""
        if self.rendezvous.recovery.changed():
            raise PeerError("the nodes of the run have changed")

    def switch_group(self, roster: Roster) -> None:
        """Moves messages and requests to stop to a new group. Raises RestartError if that cannot continue."""
        restart_reason = self.rendezvous.find_restart_reason(roster)
        if restart_reason is not None:
            raise RestartError(restart_reason)
        self.exchange.continue_in(roster.group.message_group, roster.nodes, self.rendezvous.num_nodes)
        self._session.stop.nodes = roster.nodes
        self._has_announced_wait = False

    def _check_recoverable(self) -> None:
        """Raises an error if regrouping cannot help.

        That is so if the run is stopping, its launcher is gone, or a peer has diverged.
        """
        stop = self._session.stop
        members = self.rendezvous.members
        if (
            stop.is_requested
            or is_orphaned()
            or (not members.is_cut_off() and stop.read_failure() is not None)
        ):
            raise AbortError("another node has ended")
        if members.is_cut_off() and not self._has_announced_wait:
            self._has_announced_wait = True
            self.rendezvous.say(
                f"node {HUB} does not answer; waiting up to {self._session.config.timeout:g} s for it"
            )


def train_without_recovery(session: Session, train: Callable[[], bool]) -> None:
    """Calls `train`, which returns whether it was interrupted, in a run that ends if a node is lost."""
    is_interrupted = train()
    # All wait until node 0 has written: torchrun treats an early exit as a failure of the others.
    session.exchange.any(False)
    if session.rendezvous is not None and not is_interrupted:
        session.rendezvous.end()
