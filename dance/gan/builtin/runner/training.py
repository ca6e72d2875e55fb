"""The training loop of one process: round, save, evaluate, stop.

The algorithm computes the rounds, and the exchange delivers their messages. If nodes are processes, a
`GanReplica` calls the loop again after one was lost or has joined.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping

from dance.errors import NonFiniteError
from dance.gan.builtin.algorithms.base import build
from dance.gan.builtin.config import HUB
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.runner.regrouping import rebuild_algorithm
from dance.gan.builtin.runner.replica import GanReplica
from dance.gan.builtin.session.attendance import Attendance, train_without_recovery
from dance.gan.builtin.session.checkpoints import Checkpoints
from dance.gan.builtin.session.ending import VOTE_EVERY, Budget, describe_nonfinite, make_divergence_error
from dance.gan.builtin.session.reports import Reports, Result
from dance.gan.builtin.session.session import Session


class Training:
    """Trains the nodes of this process. A node that joins copies the state of a peer."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.config = session.config
        self.algorithm = build(session.config, session.exchange, session.data.parts)
        self.checkpoints = Checkpoints(session)
        self.rounds_done = 0
        self.interrupted = False
        # After a recovery nodes may be in different rounds: collective checks resume from this round.
        self._sync_round = 0
        self._owes_evaluation = False  # whether one fell due before that round, and was missed
        states: Mapping[int, State] = {}
        new_nodes: frozenset[int] = frozenset()
        if session.start is not None:
            self.rounds_done = session.start.round
            states, new_nodes = self.checkpoints.restore(session.start)
        if session.start is not None and (new_nodes or session.exchange.lost):
            self.algorithm = rebuild_algorithm(
                self.algorithm, session.data.parts, states, new_nodes, self.rounds_done
            )
        else:
            for node, (tensors, meta) in states.items():
                self.algorithm.restore(node, tensors, meta)
        self._budget = Budget(session)
        self._replica: GanReplica | None = None
        if session.rendezvous is not None:
            self._replica = GanReplica(self, Attendance(session, session.rendezvous))
        self.reports = Reports(session, self.checkpoints)
        self.reports.has_changed = bool(new_nodes)

    def train(self, on_evaluation: OnEvaluation | None = None) -> Result:
        """Trains to the end, or until a stop, and writes all files."""
        with self.session.stop.training(), self.reports.following(self.rounds_done, on_evaluation):
            if self.rounds_done > 0 and self.checkpoints.saved_round == 0:
                # The run was resumed into another folder, which may be the only one that the user keeps.
                self.checkpoints.save(self._collect_states(), self.rounds_done)
            if self._replica is not None:
                self._replica.run(self._run_rounds)
            else:
                train_without_recovery(self.session, self._run_rounds)
        return Result(
            folder=self.config.folder,
            rounds=self.rounds_done,
            interrupted=self.interrupted,
            summary=self.reports.summary,
        )

    def _run_rounds(self) -> bool:
        """Trains until the last round, the end of the budget or a stop. Returns whether it was a stop."""
        num_rounds = self.config.rounds
        must_end = self.config.simulate and self._budget.is_spent()  # A run may be resumed after its end.
        if self.rounds_done == self._sync_round and 0 < self.rounds_done < num_rounds:
            # After a recovery, nodes that are behind will do the same when they reach this round.
            self._save_and_evaluate_if_due()
        while self.rounds_done < num_rounds and not must_end:
            if not self.session.stop.may_begin(self.rounds_done):
                self.interrupted = True
                break
            start_s = time.perf_counter()
            self._train_round()
            if self.rounds_done % VOTE_EVERY == 0 and self.rounds_done > self._sync_round:
                self._check_losses()
                ending = self._budget.vote()
                self.checkpoints.confirm()
                must_end = ending is not None
                self.interrupted = ending == "stopped"
            self.checkpoints.seconds += time.perf_counter() - start_s
            if not must_end and self.rounds_done < num_rounds:
                self._save_and_evaluate_if_due(is_at_traffic_mark=self._budget.passes_mark())
                self.reports.show_progress(self.rounds_done)
        if self.rounds_done > 0:
            self._write_final_files()
        return self.interrupted

    def _train_round(self) -> None:
        """Trains one round. Raises NonFiniteError if a message shows that training has diverged."""
        self.session.begin_round(self.rounds_done)
        if self._replica is not None:
            self._replica.begin_round()
        try:
            if self.algorithm.needs_sketches(self.rounds_done):
                # Some generators need a summary of each node's images before the first round.
                self.algorithm.share_sketches(self.algorithm.network.d_ids)
            self.algorithm.round(self.rounds_done)
        except NonFiniteError:
            # That error speaks of packets. Replace it by one that names the diverged state and a remedy.
            raise self._explain_divergence("messages between nodes", self.rounds_done + 1) from None
        self.rounds_done += 1
        self.reports.has_changed = True
        if self._replica is not None:
            self._replica.end_round()

    def _check_losses(self) -> None:
        """Runs the costly check of all states if the loss of a discriminator is not finite."""
        losses = filter(None, map(self.algorithm.losses, self.session.exchange.nodes))
        if not all(math.isfinite(d_loss) for d_loss, _ in losses):
            self._collect_states()

    def _collect_states(self) -> dict[int, State]:
        """Returns the states of this process's nodes. Raises NonFiniteError if one has diverged."""
        states = {node: self.algorithm.state(node) for node in self.session.exchange.nodes}
        if any(describe_nonfinite(tensors) for tensors, _ in states.values()):
            raise self._explain_divergence("states", self.rounds_done)
        return states

    def _explain_divergence(self, symptom: str, rounds_done: int) -> NonFiniteError:
        """Returns an error that names the part of a node's state which is not finite, or else `symptom`."""
        states = map(self.algorithm.state, self.session.exchange.nodes)
        subjects = filter(None, (describe_nonfinite(tensors) for tensors, _ in states))
        return make_divergence_error(
            next(subjects, symptom), self.config, rounds_done, self.checkpoints.saved_round
        )

    @property
    def _generator(self) -> FinishedGenerator | None:
        return self.algorithm.generator if HUB in self.session.exchange.nodes else None

    def _save_and_evaluate_if_due(self, *, is_at_traffic_mark: bool = False) -> None:
        """Does the work between two rounds. A traffic mark is one of `config.evaluate_megabytes`."""
        if self.checkpoints.is_due(self.rounds_done):
            self.checkpoints.try_to_save(self._collect_states(), self.rounds_done)
        if self.rounds_done == self._sync_round:
            should_evaluate = self._owes_evaluation
        else:
            is_scheduled = self.rounds_done > self._sync_round and self.reports.is_due(self.rounds_done)
            should_evaluate = is_scheduled or is_at_traffic_mark
        if not should_evaluate:
            return
        if self._replica is not None:
            self._collect_states()  # A node that has diverged must take another model first.
        try:
            self.reports.evaluate(self.algorithm, self._generator, self.rounds_done)
        except NonFiniteError:
            raise self._explain_divergence("generated images", self.rounds_done) from None

    def _write_final_files(self) -> None:
        """Saves and evaluates. A run that is resumed at its end writes the same."""
        states = self._collect_states()
        if self.checkpoints.saved_round != self.rounds_done:
            self.checkpoints.save(states, self.rounds_done)
        try:
            self.interrupted = self.reports.end(
                self.algorithm, self._generator, self.rounds_done, interrupted=self.interrupted
            )
        except NonFiniteError:
            raise self._explain_divergence("generated images", self.rounds_done) from None

    def continue_with(self, states: Mapping[int, State], new_nodes: frozenset[int], rounds_done: int) -> None:
        """Rebuilds the algorithm with the nodes that the exchange has now. All of them must call it.

        Args:
            states: The states from which this process's nodes continue.
            new_nodes: The nodes that join, and copy a peer's model.
            rounds_done: The number of rounds after which training continues.
        """
        self.algorithm = rebuild_algorithm(
            self.algorithm, self.session.data.parts, states, new_nodes, rounds_done
        )
        self.rounds_done = rounds_done
        if new_nodes:
            self.reports.has_changed = True

    def synchronize_at(self, sync_round: int, hub_evaluated_round: int) -> None:
        """Suspends collective checks and evaluations until all nodes have finished `sync_round` rounds.

        An evaluation that has fallen due since node 0's last one is then made up for.
        """
        self._sync_round = sync_round
        self._owes_evaluation = self.reports.was_missed(hub_evaluated_round, sync_round)
