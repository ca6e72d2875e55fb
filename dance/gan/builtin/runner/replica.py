"""A GAN node as a replica of `Recovery`: rolls back an interrupted round, and replaces a diverged model.

The `current` nodes of a roster have up-to-date models. Its `joined` nodes copy one from a D-Node, or with
`own_models` resume their own. The hub writes the run's files. Without it all nodes must restart from a
checkpoint (`RestartError`).

Not every round communicates, so nodes may be in different rounds between two exchanges of messages.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol, TypedDict

from dance.base.launch import is_orphaned
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.recovery import AbortError, Roster
from dance.errors import NonFiniteError, PeerError, RunEndedError
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config.process import say
from dance.gan.builtin.nodes.network import HUB
from dance.gan.builtin.runner.ending import describe_nonfinite
from dance.gan.builtin.runner.regrouping import RoundSnapshots, State, copy_state
from dance.gan.builtin.runner.rendezvous import Rendezvous, RestartError
from dance.gan.builtin.runner.resuming import strip_remedy
from dance.gan.builtin.runner.stopping import Stop

_MAX_REPLACEMENTS = 3  # of a node's diverged model
_MAX_RETURN_WAIT_S = 60.0  # for a lost node that has its own model
_MIN_ANNOUNCED_WAIT_S = 1.0
_SILENT_ROUNDS = 2.0  # a node's heartbeat may pause for so many times its last round's duration
_POLL_S = 0.1


class Status(TypedDict):
    """The progress that a node reports to a new group."""

    round: int  # the number of rounds that it has finished
    next_exchange: int  # its next round with communication
    evaluated: int  # the round of its last evaluation


class Loop(Protocol):
    """The interface of the training loop that recovery uses."""

    algorithm: Algorithm
    stop: Stop
    rounds_done: int
    evaluated_round: int
    interrupted: bool

    def continue_with(self, states: Mapping[int, State], new_nodes: frozenset[int], rounds_done: int) -> None:
        """Rebuilds the algorithm from these states, and gives the new nodes a model."""

    def synchronize_at(self, sync_round: int, hub_evaluated_round: int) -> None:
        """Suspends collective checks and evaluations until all nodes have finished `sync_round` rounds."""


class GanReplica:
    """Continues `loop` after errors that came from other nodes, and after this node's model has diverged."""

    def __init__(self, loop: Loop, rendezvous: Rendezvous) -> None:
        self.loop = loop
        self.rendezvous = rendezvous
        self._config = loop.algorithm.config
        self._snapshots = RoundSnapshots()
        self._is_in_round = False  # within a round whose initial state is in the snapshots
        self._has_model = not rendezvous.is_late
        self._num_replacements = 0
        self._has_announced_wait = False
        self._round_start_s = 0.0
        self._last_loss_s = 0.0  # when a node was last lost
        self._has_delivered = False  # whether node 0 has all it needs from this node to finish

    def run(self, train: Callable[[], None]) -> None:
        """Calls `train` until it has finished at all remaining nodes."""
        recovery = self.rendezvous.recovery
        recovery.check = self._check_recoverable
        try:
            recovery.attach(self, begun=not self.rendezvous.is_late)
            while True:
                try:
                    recovery.run(partial(self._train_and_finish, train))
                    return
                except NonFiniteError as error:
                    if not self._try_to_discard_model(strip_remedy(error)):
                        raise
                recovery.recover()
        except RunEndedError:  # The hub has ended the run while this node was regrouping.
            if not self._has_delivered:
                raise
            self.rendezvous.end()

    def _train_and_finish(self, train: Callable[[], None]) -> None:
        """Trains, and waits until node 0 has written its files: it may need the others once more."""
        self._has_delivered = False
        train()
        self._has_delivered = True
        if self.loop.interrupted:
            # The run is not marked as ended, because torchrun stops all nodes to start them again.
            with suppress(PeerError):
                self._wait_for_all_nodes()
        elif self.rendezvous.node == HUB:
            self.rendezvous.end()
            with suppress(PeerError):
                self._wait_for_all_nodes()
        else:
            self._wait_for_all_nodes()
            self.rendezvous.end()

    def _wait_for_all_nodes(self) -> None:
        """Uses the exchange's collective "or" as a barrier."""
        self._exchange.any(False)

    def begin_round(self) -> None:
        """Copies the state before a round, for a rollback. Raises PeerError if the members have changed."""
        self._check_group()
        algorithm = self.loop.algorithm
        round_index = self.loop.rounds_done
        if not algorithm.communicates(round_index):
            return
        self.wait_for_lost_nodes()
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

    def wait_for_lost_nodes(self) -> None:
        """Lets the hub wait for lost nodes that have their own models, before messages that are sent once.

        If a node returns, PeerError is raised, which makes `Recovery` admit it.
        """
        lost_nodes = sorted(self._exchange.lost)
        if not lost_nodes or not self._config.spec.own_models or self.rendezvous.node != HUB:
            return
        deadline_s = self._last_loss_s + min(_MAX_RETURN_WAIT_S, self._config.timeout / 2.0)
        remaining_s = deadline_s - time.monotonic()
        if remaining_s > _MIN_ANNOUNCED_WAIT_S:
            say(f"waiting up to {remaining_s:.0f} s for node {', '.join(map(str, lost_nodes))}")
        while time.monotonic() < deadline_s and not self.loop.stop.is_requested:
            self._check_group()
            time.sleep(_POLL_S)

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
            round=self.loop.rounds_done, next_exchange=next_exchange, evaluated=self.loop.evaluated_round
        )

    def rebuild(self, roster: Roster) -> None:
        """Brings all nodes to the same communication round; joining nodes receive a model."""
        restart_reason = self.rendezvous.find_restart_reason(roster)
        if restart_reason is not None:
            raise RestartError(restart_reason)
        self._switch_group(roster)
        start_rounds = _choose_start_rounds(roster)
        start_round, state = self._choose_start(start_rounds)
        states = {} if state is None else {self.rendezvous.node: copy_state(state)}
        self.loop.continue_with(states, frozenset(roster.joined), start_round)
        self.loop.synchronize_at(max(start_rounds.values()), roster.statuses[HUB]["evaluated"])
        self._snapshots = RoundSnapshots()
        self._is_in_round = False
        self._has_model = True
        self._has_announced_wait = False
        self.rendezvous.is_late = False

    def _switch_group(self, roster: Roster) -> None:
        """Moves messages and requests to stop to the new process group."""
        exchange = self._exchange
        previously_lost_nodes = exchange.lost
        exchange.continue_in(roster.group.message_group, roster.nodes, self.rendezvous.num_nodes)
        if exchange.lost - previously_lost_nodes:
            self._last_loss_s = time.monotonic()
        self.loop.stop.nodes = roster.nodes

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
        if self._config.spec.own_models:
            return max(start_rounds.values()), self._find_latest_state()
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

    @property
    def _exchange(self) -> ProcessGroupExchange:
        exchange = self.loop.algorithm.network.exchange
        assert isinstance(exchange, ProcessGroupExchange)
        return exchange

    def _check_group(self) -> None:
        if self.rendezvous.recovery.changed():
            raise PeerError("the nodes of the run have changed")

    def _check_recoverable(self) -> None:
        """Raises an error if regrouping cannot help.

        That is so if the run is stopping, its launcher is gone, or a peer has diverged.
        """
        stop = self.loop.stop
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
                f"node {HUB} does not answer; waiting up to {self._config.timeout:g} s for it"
            )

    def _try_to_discard_model(self, reason: str) -> bool:
        """Lets this node join the next group without a model. Returns False if that would not help."""
        node = self.rendezvous.node
        d_ids = self.loop.algorithm.network.d_ids
        own_models = self._config.spec.own_models
        self._num_replacements += 1
        has_replacement = node in d_ids and (own_models or len(d_ids) > 1)
        if not has_replacement or self._num_replacements > _MAX_REPLACEMENTS or self.loop.stop.is_requested:
            return False
        remedy = "goes back to its last checkpoint" if own_models else "takes the model of another node"
        say(f"node {node} {remedy}: {reason}")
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
