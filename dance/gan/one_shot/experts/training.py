"""The training loop of experts, in a process of a run, in a simulation and offline."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from dance.gan.builtin.output.reports import Saver, explain_divergence, find_next_pause, is_saved
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session
from dance.gan.one_shot.experts.node import Expert

_ROUNDS_IN_A_ROW = 10  # A simulated node keeps its weights in the cache for so long.


class Node(ABC):
    """An `Expert` with its checkpoints. A subclass says where its reports go."""

    def __init__(self, session: Session, expert: Expert) -> None:
        self.session = session
        self.expert = expert
        self._saver = Saver(session.config)

    def train(self, rounds: int) -> None:
        while self.expert.rounds_done < rounds:
            self.train_round()

    def train_round(self) -> None:
        self.expert.train_round()

    @abstractmethod
    def report(self, *, is_last: bool) -> None: ...

    def save(self, **objects: object) -> None:
        with self.session.stop.saving():
            self._saver.save(
                lambda: self.expert.save(self.session.checkpoints, **objects), self.expert.rounds_done
            )

    def repair(self) -> None:
        """Raises NonFiniteError if the training has diverged.

        A process of a run first trains again from its checkpoint, in case its machine has erred.
        """
        session = self.session
        expert = self.expert
        rounds_done = expert.rounds_done
        if expert.is_finite():
            return
        if session.meeting is not None and not session.stop.is_requested:
            say(f"node {expert.node} goes back to its last checkpoint: its networks are no longer finite")
            expert.restart()
            expert.load(session.checkpoints)
            self.train(rounds_done)
        if not expert.is_finite():
            raise explain_divergence(session.config, f"the networks of node {expert.node}", rounds_done)


def train_to_pause(
    session: Session, nodes: Sequence[Node], is_spent: Callable[[], bool] = lambda: False
) -> bool:
    """Trains this process's nodes to the next pause, where they report and save. Returns whether they end."""
    config = session.config
    rounds_done = min(node.expert.rounds_done for node in nodes)
    pause = find_next_pause(config, max(rounds_done, session.rounds_done))  # A simulated hub may be ahead.
    # The times of --compute are drawn for each round.
    num_rounds = _ROUNDS_IN_A_ROW if len(nodes) > 1 and config.compute is None else 1
    is_last = rounds_done >= config.rounds
    while rounds_done < pause and not is_last:
        rounds_done = min(rounds_done + num_rounds, pause)
        for node in nodes:
            node.train(rounds_done)
        if session.output is not None:
            session.output.advance(rounds_done)
        if session.meeting is not None:
            session.meeting.rounds_done = rounds_done
        is_last = rounds_done >= config.rounds or session.stop.is_requested or is_spent()
    session.rounds_done = rounds_done
    for node in nodes:
        node.repair()
    for node in nodes:
        node.report(is_last=is_last)
        if is_last or is_saved(config, rounds_done):
            node.save()
    return is_last
