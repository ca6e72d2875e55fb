"""A GAN node as a replica of `Recovery`: rolls back an interrupted round, and replaces a diverged model.

The `current` nodes of a roster have up-to-date models. Its `joined` nodes copy one from a D-Node.

Not every round communicates, so nodes may be in different rounds between two exchanges of messages.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol, TypedDict

from dance.distributed.recovery import Roster
from dance.errors import NonFiniteError
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import HUB
from dance.gan.builtin.config.process import say
from dance.gan.builtin.models.state import State
from dance.gan.builtin.runner.regrouping import RoundSnapshots, copy_state
from dance.gan.builtin.session.attendance import Attendance
from dance.gan.builtin.session.ending import describe_nonfinite
from dance.gan.builtin.session.rendezvous import RestartError
from dance.gan.builtin.session.reports import Reports
from dance.gan.builtin.session.resuming import strip_remedy
from dance.gan.builtin.session.session import Session

_MAX_REPLACEMENTS = 3  # of a node's diverged model
_SILENT_ROUNDS = 2.0  # a node's heartbeat may pause for so many times its last round's duration


class Status(TypedDict):
    """The progress that a node reports to a new group."""

    round: int  # the number of rounds that it has finished
    next_exchange: int  # its next round with communication
    evaluated: int  # the round of its last evaluation


class Loop(Protocol):
    """The interface of the training loop that recovery uses."""

    algorithm: Algorithm
    session: Session
    reports: Reports
    rounds_done: int

    def continue_with(self, states: Mapping[int, State], new_nodes: frozenset[int], rounds_done: int) -> None:
        """Rebuilds the algorithm from these states, and gives the new nodes a model."""

    def synchronize_at(self, sync_round: int, hub_evaluated_round: int) -> None:
        """Suspends collective checks and evaluations until all nodes have finished `sync_round` rounds."""


class GanReplica:
    """Continues `loop` after errors that came from other nodes, and after this node's model has diverged."""

    def __init__(self, loop: Loop, attendance: Attendance) -> None:
        self.loop = loop
        self.rendezvous = attendance.rendezvous
        self._attendance = attendance
        self._exchange = attendance.exchange
        self._config = loop.algorithm.config
        self._snapshots = RoundSnapshots()
        self._is_in_round = False  # within a round whose initial state is in the snapshots
        self._has_model = not self.rendezvous.is_late
        self._num_replacements = 0
        self._round_start_s = 0.0

    def run(self, train: Callable[[], bool]) -> None:
        """Calls `train`, which returns whether it was interrupted, until it ends at all remaining nodes."""

        def train_with_finite_model() -> bool:
            while True:
                try:
                    return train()
                except NonFiniteError as error:
                    if not self._try_to_discard_model(strip_remedy(error)):
                        raise
                self.rendezvous.recovery.recover()

        self._attendance.run(self, train_with_finite_model)

    def begin_round(self) -> None:
        """Copies the state before a round, for a rollback. Raises PeerError if the members have changed."""
        self._attendance.check_group()
        algorithm = self.loop.algorithm
        round_index = self.loop.rounds_done
        if not algorithm.communicates(round_index):
            return
        take_snapshot = partial(self._snapshots.take, algorithm, round_index)
        if algorithm.waits_first:
            # The round waits for messages before it changes any state. The exchange copies during that wait.
            self._exchange.meanwhile = take_snapshot
        else:
            take_snapshot()
        self._is_in_round = True
        self._round_start_s = time.monotonic()

    def end_round(self) -> None:
        """Adapts this node's heartbeat timeout to the duration of a round with communication."""
        self.rendezvous.recovery.record_round()
        if self._is_in_round:
            duration_s = time.monotonic() - self._round_start_s
            self.rendezvous.allow_silence(_SILENT_ROUNDS * duration_s)
        self._is_in_round = False

    def status(self) -> Status:
        """Returns this node's progress. A diverged model is discarded first, so that no node copies it."""
        if self._exchange.meanwhile is not None:
            # The snapshot is still pending, so the round was interrupted before any state changed.
            self._exchange.meanwhile = None
            self._is_in_round = False
        state = self._find_latest_state()
        if state is not None:
            tensors, _ = state
            subject = describe_nonfinite(tensors)
            if subject is not None:
                self._try_to_discard_model(f"{subject} are no longer finite")
        next_exchange = self.loop.rounds_done
        while next_exchange < self._config.rounds and not self.loop.algorithm.communicates(next_exchange):
            next_exchange += 1
        return Status(
            round=self.loop.rounds_done,
            next_exchange=next_exchange,
            evaluated=self.loop.reports.evaluated_round,
        )

    def rebuild(self, roster: Roster) -> None:
        """Brings all nodes to the same communication round; joining nodes receive a model."""
        self._attendance.switch_group(roster)
        start_rounds = _choose_start_rounds(roster)
        start_round, state = self._choose_start(start_rounds)
        states = {} if state is None else {self.rendezvous.node: copy_state(state)}
        self.loop.continue_with(states, frozenset(roster.joined), start_round)
        self.loop.synchronize_at(max(start_rounds.values()), roster.statuses[HUB]["evaluated"])
        self._snapshots = RoundSnapshots()
        self._is_in_round = False
        self._has_model = True
        self.rendezvous.is_late = False

    def _choose_start(self, start_rounds: Mapping[int, int]) -> tuple[int, State | None]:
        """Returns the round and the state, if any, from which this node continues.

        `start_rounds` has the rounds of the nodes that are up to date.
        """
        node = self.rendezvous.node
        if node in start_rounds:
            state = self._find_state_before(start_rounds[node])
            if state is None:
                raise RestartError(f"node {node} is too far ahead of round {start_rounds[node]}")
            return start_rounds[node], state
        # This node will copy the model of the first up-to-date D-Node, so it takes that node's round.
        donors = [peer for peer in start_rounds if peer in self.loop.algorithm.network.all_d_ids]
        return start_rounds[donors[0]], None

    def _find_latest_state(self) -> State | None:
        """Returns this node's state after its last finished round, or None if it has no model."""
        if not self._has_model:
            return None
        return self._find_state_before(self.loop.rounds_done)

    def _find_state_before(self, round_index: int) -> State | None:
        """Returns this node's state before a round, or None if that is no longer kept."""
        if round_index == self.loop.rounds_done and not self._is_in_round:
            return self.loop.algorithm.state(self.rendezvous.node)
        return self._snapshots.find(self.rendezvous.node, round_index)

    def _try_to_discard_model(self, reason: str) -> bool:
        """Lets this node join the next group without a model. Returns False if that would not help."""
        node = self.rendezvous.node
        d_ids = self.loop.algorithm.network.d_ids
        self._num_replacements += 1
        has_replacement = node in d_ids and len(d_ids) > 1
        is_stopping = self.loop.session.stop.is_requested
        if not has_replacement or self._num_replacements > _MAX_REPLACEMENTS or is_stopping:
            return False
        say(f"node {node} takes the model of another node: {reason}")
        self._has_model = False
        self.rendezvous.members.joins = True
        return True


def _choose_start_rounds(roster: Roster) -> dict[int, int]:
    """Returns the round from which each up-to-date node continues.

    A node that has finished a round that was interrupted at other nodes rolls it back.
    """
    pending_exchange = min(roster.statuses[node]["next_exchange"] for node in roster.current)
    start_rounds = {}
    for node in roster.current:
        status = roster.statuses[node]
        is_ahead = status["next_exchange"] > pending_exchange
        start_rounds[node] = pending_exchange if is_ahead else status["round"]
    return start_rounds
