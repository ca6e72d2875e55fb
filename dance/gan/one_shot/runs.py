"""A run of a method in processes or in a simulation: it begins, lets the nodes train alone, and collects.

No node depends on the state of another, so nothing is rolled back after a failure. The run continues in the
latest round that any node has reached, and a node that is behind, or has returned, catches up by itself.
"""

from __future__ import annotations

import math
import pkgutil
import time
from collections.abc import Collection
from typing import Any

from dance.distributed.recovery import Roster
from dance.errors import NonFiniteError
from dance.gan.builtin.config import HUB
from dance.gan.builtin.config.process import say
from dance.gan.builtin.models.state import State
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.session.attendance import Attendance, train_without_recovery
from dance.gan.builtin.session.checkpoints import Checkpoints
from dance.gan.builtin.session.ending import VOTE_EVERY, Budget, describe_nonfinite, make_divergence_error
from dance.gan.builtin.session.reports import Reports, Result
from dance.gan.builtin.session.session import Session
from dance.gan.one_shot.method import Method

_CATCH_UP_ROUNDS = 10  # that a node which is behind trains in one round of the others
_MAX_ROLLBACKS = 3  # of a process whose model is no longer finite
_MAX_RETURN_WAIT_S = 60.0  # for a lost node, before messages that are sent once
_MIN_ANNOUNCED_WAIT_S = 1.0
_POLL_S = 0.1


class OneShotRun:
    """Runs the nodes of this process with `method`, which by default is that of the settings.

    It is the replica of a `Recovery` if the nodes are processes, unless the run is private: that sends
    nothing twice, and so ends with a lost node.
    """

    def __init__(self, session: Session, method: Method | None = None) -> None:
        config = session.config
        build = pkgutil.resolve_name(f"dance.gan.{config.spec.builder}")
        self.method: Method = method or build(config, session.exchange, session.data.parts)
        self.rounds_done = 0
        self.attendance: Attendance | None = None
        if session.rendezvous is not None and not config.spec.private:
            self.attendance = Attendance(session, session.rendezvous)
        self._session = session
        self._checkpoints = Checkpoints(session)
        self._interrupted = False
        self._num_rollbacks = 0
        self._last_loss_s = 0.0  # when a node was last lost
        self._owes_evaluation: bool | None = None  # None unless the nodes have just regrouped
        # The nodes of this process that must look for a checkpoint of their own when they are admitted.
        is_late = session.rendezvous is not None and session.rendezvous.is_late
        self._stateless_nodes = set(session.exchange.nodes) if is_late else set()
        new_nodes: Collection[int] = ()
        if session.start is not None:
            self.rounds_done = session.start.round
            states, new_nodes = self._checkpoints.restore(session.start)
            for node, (tensors, meta) in states.items():
                self.method.restore(node, tensors, meta)
            self._stateless_nodes = set(session.exchange.nodes).difference(states)
        self._budget = Budget(session)
        self._reports = Reports(session, self._checkpoints)
        if new_nodes:
            self._admit(new_nodes)

    def train(self, on_evaluation: OnEvaluation | None = None) -> Result:
        """Runs to the end, or until a stop, and writes all files."""
        session = self._session
        with session.stop.training(), self._reports.following(self.rounds_done, on_evaluation):
            if self.rounds_done > 0 and self._checkpoints.saved_round == 0:
                # The run was resumed into another folder, which may be the only one that the user keeps.
                self._checkpoints.save(self._collect_states(), self.rounds_done)
            if self.attendance is None:
                train_without_recovery(session, self._run)
            else:
                self.attendance.run(self, self._run)
        return Result(
            folder=session.config.folder,
            rounds=self.rounds_done,
            interrupted=self._interrupted,
            summary=self._reports.summary,
        )

    def _run(self) -> bool:
        """Continues to the last round, the end of the budget or a stop. Returns whether it was a stop."""
        config = self._session.config
        must_end = config.simulate and self._budget.is_spent()  # A run may be resumed after its end.
        if self._owes_evaluation is not None and 0 < self.rounds_done < config.rounds:
            self._pause(should_evaluate=self._owes_evaluation)
        while self.rounds_done < config.rounds and not must_end:
            if not self._session.stop.may_begin(self.rounds_done):
                self._interrupted = True
                break
            start_s = time.perf_counter()
            self._advance()
            must_end = self.rounds_done % VOTE_EVERY == 0 and self._vote_on_ending()
            self._checkpoints.seconds += time.perf_counter() - start_s
            if not must_end and self.rounds_done < config.rounds:
                passes_mark = self._budget.passes_mark()
                self._pause(should_evaluate=passes_mark or self._reports.is_due(self.rounds_done))
        if self.rounds_done > 0:
            self._end()
        return self._interrupted

    def _advance(self) -> None:
        """Trains one round or a few, and sends the first messages before the first of them."""
        self._session.begin_round(self.rounds_done)
        if self.attendance is not None:
            self.attendance.check_group()
        if self.rounds_done == 0:
            self._wait_for_lost_nodes()
            self.method.begin()
        num_rounds = self._count_rounds_in_a_row()
        self.rounds_done += num_rounds
        self.method.train(self.rounds_done, at_most=_CATCH_UP_ROUNDS * num_rounds)
        self._reports.has_changed = True
        if self.attendance is not None:
            self.attendance.rendezvous.recovery.record_round()

    def _count_rounds_in_a_row(self) -> int:
        """Returns 1, or the rounds until anything is due: a simulated node keeps its weights in the cache."""
        config = self._session.config
        if len(self._session.exchange.nodes) <= 2 or config.compute is not None:  # which is set per round
            return 1
        end = self.rounds_done + 1
        while end % VOTE_EVERY and end < config.rounds:
            if self._checkpoints.is_due(end) or self._reports.is_due(end):
                break
            end += 1
        return end - self.rounds_done

    def _vote_on_ending(self) -> bool:
        losses = filter(None, map(self.method.losses, self._session.exchange.nodes))
        if not all(math.isfinite(d_loss) for d_loss, _ in losses):
            self._collect_states()  # which costs too much to do it each time
        ending = self._budget.vote()
        self._checkpoints.confirm()
        self._interrupted = ending == "stopped"
        return ending is not None

    def _pause(self, *, should_evaluate: bool) -> None:
        """Saves if that is due, and evaluates."""
        if self._checkpoints.is_due(self.rounds_done):
            self._checkpoints.try_to_save(self._collect_states(), self.rounds_done)
        if should_evaluate:
            self._collect_states()
            has_generator = self.method.collect(self.rounds_done, is_preview=True)
            try:
                self._reports.evaluate(
                    self.method, self._generator if has_generator else None, self.rounds_done
                )
            except NonFiniteError:
                raise self._explain_divergence("generated images") from None
        self._reports.show_progress(self.rounds_done)

    def _end(self) -> None:
        """Brings the generators to the hub, saves and evaluates. A run resumed at its end writes the same."""
        if not self._interrupted:
            self._wait_for_lost_nodes()
            self.method.train(self.rounds_done)
        self._collect_states()
        self.method.collect(self.rounds_done)
        self._checkpoints.save(self._collect_states(), self.rounds_done)
        if not self._interrupted:
            self._finish()
        try:
            self._interrupted = self._reports.end(
                self.method, self._generator, self.rounds_done, interrupted=self._interrupted
            )
        except NonFiniteError:
            raise self._explain_divergence("generated images") from None

    def _finish(self) -> None:
        try:
            with self._session.stop.allow_interruption():
                has_worked = self.method.finish()
        except KeyboardInterrupt:
            self._interrupted = True
            say("stopped before that was done; --resume starts it again")
            return
        if has_worked:
            self._reports.has_changed = True
            self._checkpoints.save(self._collect_states(), self.rounds_done)

    @property
    def _generator(self) -> FinishedGenerator | None:
        return self.method.generator if self.method.post.has_hub else None

    # ---- diverged, lost and returning nodes ----------------------------------------------------------------

    def _collect_states(self) -> dict[int, State]:
        """Returns the states of this process's nodes. One that is not finite is trained again first."""
        states = {}
        exchange = self._session.exchange
        for node in sorted(set(exchange.nodes) - exchange.lost):
            states[node] = self.method.state(node)
            while subject := describe_nonfinite(states[node][0]):
                self._roll_back(node, subject)
                states[node] = self.method.state(node)
        return states

    def _roll_back(self, node: int, subject: str) -> None:
        """Repeats the rounds since a node's checkpoint, in case its machine has failed, or else raises."""
        self._num_rollbacks += 1
        may_retry = self.attendance is not None and node != HUB and not self._session.stop.is_requested
        if not may_retry or self._num_rollbacks > _MAX_ROLLBACKS:
            raise self._explain_divergence(subject)
        say(f"node {node} goes back to its last checkpoint: {subject} are no longer finite")
        state = self._checkpoints.load_own_state(node)
        self.method.roll_back(node, None if state is None else state[0])
        self.method.train(self.rounds_done)

    def _explain_divergence(self, subject: str) -> NonFiniteError:
        return make_divergence_error(
            subject, self._session.config, self.rounds_done, self._checkpoints.saved_round
        )

    def _admit(self, nodes: Collection[int]) -> None:
        for node in self._stateless_nodes.intersection(nodes):
            state = self._checkpoints.load_own_state(node)
            if state is not None:
                self.method.restore(node, *state)
        self._stateless_nodes.difference_update(nodes)
        self.method.admit(nodes)
        self._reports.has_changed = True

    def _wait_for_lost_nodes(self) -> None:
        """Lets the hub wait. If a node returns, PeerError is raised, which makes `Recovery` admit it."""
        lost_nodes = sorted(self._session.exchange.lost)
        if self.attendance is None or not lost_nodes or not self.method.post.has_hub:
            return
        deadline_s = self._last_loss_s + min(_MAX_RETURN_WAIT_S, self._session.config.timeout / 2.0)
        remaining_s = deadline_s - time.monotonic()
        if remaining_s > _MIN_ANNOUNCED_WAIT_S:
            say(f"waiting up to {remaining_s:.0f} s for node {', '.join(map(str, lost_nodes))}")
        while time.monotonic() < deadline_s and not self._session.stop.is_requested:
            self.attendance.check_group()
            time.sleep(_POLL_S)

    def status(self) -> dict[str, Any]:
        """Returns this node's progress, for a new group."""
        return {"round": self.rounds_done, "evaluated": self._reports.evaluated_round}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group. Any node may have missed a message, so all are admitted again."""
        assert self.attendance is not None
        earlier_lost_nodes = self._session.exchange.lost
        self.attendance.switch_group(roster)
        if self._session.exchange.lost - earlier_lost_nodes:
            self._last_loss_s = time.monotonic()
        self.rounds_done = max(roster.statuses[node]["round"] for node in roster.current)
        self._owes_evaluation = self._reports.was_missed(roster.statuses[HUB]["evaluated"], self.rounds_done)
        self._admit(self.method.post.nodes)
        self.attendance.rendezvous.is_late = False
