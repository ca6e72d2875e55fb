"""How a node trains on when others are lost, come back or join, and when its own model is spoilt."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import torch

from dance.base.launch import orphaned
from dance.distributed.exchange import ProcessGroupExchange
from dance.errors import NonFiniteError, PeerError
from dance.gan.algorithms.base import Algorithm
from dance.gan.output import checkpoint
from dance.gan.output.progress import say
from dance.gan.processes.crew import Crew, HubLostError
from dance.gan.regrouping import State, Undo, regrouped

if TYPE_CHECKING:
    from dance.gan.training import Training

# Failures in a row although no node was lost or came, and models that a node may spoil.
_TRIES = 3


class Survival:
    """Goes on with `training` after errors that came from other nodes.

    Nodes ask each other nothing between rounds until `quiet` rounds are done: some had asked already.
    """

    def __init__(self, training: Training, crew: Crew) -> None:
        self.training = training
        self.crew = crew
        self.quiet = 0
        self._undo = Undo()
        self._busy = False  # within a round whose beginning `_undo` knows
        self._failures = self._spoilt = 0
        self._began_s = 0.0

    def begin_round(self) -> None:
        """Notes the state before a round, which others may break off; PeerError if nodes have changed."""
        if self.crew.changed():
            raise PeerError("the nodes of the run have changed")
        training = self.training
        if training.algorithm.talks(training.done):
            keep = partial(self._undo.keep, training.algorithm, training.done)
            if training.algorithm.waits_first and isinstance(training.exchange, ProcessGroupExchange):
                training.exchange.meanwhile = keep  # it costs no time then
            else:
                keep()
            self._busy, self._began_s = True, time.monotonic()

    def end_round(self) -> None:
        if self._busy:
            self.crew.members.allow(2.0 * (time.monotonic() - self._began_s))
        self._busy = False

    def join(self) -> None:
        """Takes the model of a peer, if this node joins a run that goes on."""
        if self.crew.late:
            self._meet(self.crew.present.joined)

    def go_on(self, error: PeerError | NonFiniteError) -> None:
        """Trains on with the nodes that are there. Raises the error if that does not help."""
        failure: PeerError | NonFiniteError | None = error
        while failure is not None:
            failure = self._tried(failure)

    def _tried(self, error: PeerError | NonFiniteError) -> PeerError | None:
        """Begins to work with those who are there; returns an error if one more was lost meanwhile."""
        try:
            self._meet(self._regrouped(error))
        except PeerError as another:
            if another is error or isinstance(another, HubLostError):
                raise
            return another
        return None

    def _regrouped(self, error: PeerError | NonFiniteError) -> Sequence[int]:
        """Makes a new group, says who is lost, and returns who joins."""
        training, crew = self.training, self.crew
        if training.stop.asked or training.stop.told() is not None or orphaned():
            raise error
        if isinstance(error, NonFiniteError):
            d_ids = training.algorithm.network.d_ids
            self._spoilt += 1
            if crew.node not in d_ids or len(d_ids) == 1 or self._spoilt > _TRIES or self._keeps_own():
                raise error
            say(f"node {crew.node} takes the model of another node: {str(error).partition(';')[0]}")
            crew.members.joins = True
        joined, lost = crew.regroup(error)
        self._failures = 0 if joined or lost else self._failures + 1
        if self._failures > _TRIES:
            raise error
        for node, why in lost.items():
            crew.say(f"node {node} is lost after round {training.done}: {why}")
        for node in joined:
            crew.say(f"node {node} joins after round {training.done}")
        return joined

    def _meet(self, joined: Sequence[int]) -> None:
        """Begins the work of a new group: all go on before the same messages, and who joins gets a model."""
        training, crew, exchange = self.training, self.crew, self.training.exchange
        assert isinstance(exchange, ProcessGroupExchange)
        if exchange.meanwhile is not None:  # the round was broken off before anything has changed
            exchange.meanwhile, self._busy = None, False
        nodes, own, algorithm = crew.present.nodes, crew.node, training.algorithm
        exchange.continue_in(crew.present.process_group, nodes, crew.num_nodes)
        training.stop.present = nodes
        following = next_talk(algorithm, training.done, training.config.rounds)
        rows = crew.gather(torch.tensor([training.done, following])).tolist()
        there = {node: row for node, row in zip(nodes, rows, strict=True) if node not in joined}
        # Who has finished the round that others lost goes back to its beginning.
        talk = min(later for _, later in there.values())
        begins = {node: talk if later > talk else done for node, (done, later) in there.items()}
        done = begins.get(own, 0)
        states: dict[int, State] = {}
        if own in joined:
            done = next(begins[node] for node in begins if node in algorithm.network.all_d_ids)
            states = self._own_states() if self._keeps_own() else {}
        elif self._busy or done != training.done:
            states = self._undo.before(done)
        else:
            states = {own: algorithm.state(own)}
        made = regrouped(
            algorithm, training.parts, states, () if self._keeps_own() else joined, max(begins.values())
        )
        training.take_over(made, done)
        self._busy, self.quiet = False, max(begins.values())
        crew.members.joins = crew.late = False

    def _keeps_own(self) -> bool:
        """Returns whether every node has a model of its own, which no peer can give it."""
        return self.training.config.spec.own_models

    def _own_states(self) -> dict[int, State]:
        """Returns the last saved state of this process's node, if there is one."""
        saved = checkpoint.latest(self.training.config.folder, self.crew.node)
        if saved is None:
            return {}
        found = checkpoint.load(saved, self.crew.node)
        return {self.crew.node: (found.tensors, found.meta["algorithm"])}


def next_talk(algorithm: Algorithm, done: int, rounds: int) -> int:
    """Returns the first round from `done` on in which messages travel, `rounds` if there is none."""
    return next((each for each in range(done, rounds) if algorithm.talks(each)), rounds)
