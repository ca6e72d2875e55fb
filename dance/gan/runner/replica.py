"""A GAN node as a replica of `Recovery`: rolls back an interrupted round, and replaces a diverged model."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from dance.base.launch import orphaned
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.recovery import AbortError, Roster
from dance.errors import NonFiniteError, PeerError
from dance.gan.algorithms.base import Algorithm
from dance.gan.nodes.network import HUB
from dance.gan.output.progress import say
from dance.gan.runner.ending import check_finite
from dance.gan.runner.regrouping import State, Undo, own_copy
from dance.gan.runner.rendezvous import MissedEndError, Rendezvous, RestartError
from dance.gan.runner.stopping import Stop

_REPLACEMENTS = 3  # of a node's diverged model
_RETURN_S = 60.0  # how long the plan and the end of a run wait for a lost node that has its own model
_POLL_S = 0.1


class Loop(Protocol):
    """The interface of the training loop that recovery uses."""

    algorithm: Algorithm
    stop: Stop
    done: int
    evaluated: int
    interrupted: bool

    def continue_with(self, states: Mapping[int, State], joined: frozenset[int], done: int) -> None: ...

    def meet_after(self, rounds: int, evaluated: int) -> None: ...


class GanReplica:
    """Continues `loop` after errors that came from other nodes, and after this node's model has diverged."""

    def __init__(self, loop: Loop, rendezvous: Rendezvous) -> None:
        self.loop = loop
        self.rendezvous = rendezvous
        self._config = loop.algorithm.config
        self._undo = Undo()
        self._busy = False  # within a round whose initial state is in `_undo`
        self._has_model = not rendezvous.late
        self._replaced = 0
        self._began_s = self._lost_s = 0.0
        self._delivered = False  # whether node 0 has all it needs from this node to finish

    def run(self, train: Callable[[], None]) -> None:
        """Calls `train` until it has finished at all remaining nodes."""
        recovery = self.rendezvous.recovery
        recovery.check = self._check
        try:
            recovery.attach(self, begun=not self.rendezvous.late)
            while True:
                try:
                    recovery.run(partial(self._to_the_end, train))
                    return
                except NonFiniteError as error:
                    if not self._gives_up_model(str(error).partition(";")[0]):
                        raise
                recovery.recover()
        except MissedEndError:
            if not self._delivered:
                raise
            self.rendezvous.end()

    def _to_the_end(self, train: Callable[[], None]) -> None:
        """Trains, and waits until node 0 has written its files: it may need the others once more."""
        loop, rendezvous = self.loop, self.rendezvous
        self._delivered = False
        train()
        self._delivered = True
        if rendezvous.node == HUB and not loop.interrupted:  # torchrun stops all nodes to start them again
            rendezvous.end()
        with suppress(*((PeerError,) if rendezvous.node == HUB or loop.interrupted else ())):
            loop.algorithm.network.exchange.any(False)
        if rendezvous.node != HUB and not loop.interrupted:
            rendezvous.end()

    def begin_round(self) -> None:
        """Copies the state before a round, for a rollback. Raises PeerError if the members have changed."""
        self._check_group()
        algorithm, done = self.loop.algorithm, self.loop.done
        if algorithm.communicates(done):
            self.wait_for_lost()
            keep = partial(self._undo.keep, algorithm, done)
            if algorithm.waits_first:
                self._exchange.meanwhile = keep  # overlaps with the wait
            else:
                keep()
            self._busy, self._began_s = True, time.monotonic()

    def end_round(self) -> None:
        if self._busy:
            self.rendezvous.allow(2.0 * (time.monotonic() - self._began_s))
        self._busy = False

    def wait_for_lost(self) -> None:
        """Waits for lost nodes that have their own models, before messages that are sent only once."""
        lost = sorted(self._exchange.lost)
        until_s = self._lost_s + min(_RETURN_S, self._config.timeout / 2.0)
        if not (lost and self._config.spec.own_models and self.rendezvous.node == HUB):
            return
        if (left_s := until_s - time.monotonic()) > 1.0:
            say(f"waiting up to {left_s:.0f} s for node {', '.join(map(str, lost))}")
        while time.monotonic() < until_s and not self.loop.stop.asked:
            self._check_group()
            time.sleep(_POLL_S)

    def status(self) -> Mapping[str, Any]:
        loop, algorithm = self.loop, self.loop.algorithm
        if self._exchange.meanwhile is not None:  # the round was interrupted before any state changed
            self._exchange.meanwhile, self._busy = None, False
        state = self._before(loop.done) if self._has_model else None
        if state is not None and (what := check_finite(state[0])) is not None:
            self._gives_up_model(f"{what} are no longer finite")  # so that no node copies it
        rounds = range(loop.done, self._config.rounds)
        due = next(filter(algorithm.communicates, rounds), max(loop.done, self._config.rounds))
        return {"round": loop.done, "next_exchange": due, "evaluated": loop.evaluated}

    def rebuild(self, roster: Roster) -> None:
        """Brings all nodes to the same communication round; joining nodes receive a model."""
        loop, own, exchange = self.loop, self.rendezvous.node, self._exchange
        if (reason := self.rendezvous.lacks(roster)) is not None:
            self.rendezvous.check_end()
            raise RestartError(reason)
        before = exchange.lost
        exchange.continue_in(roster.group.process_group, roster.nodes, self.rendezvous.num_nodes)
        if exchange.lost - before:
            self._lost_s = time.monotonic()
        loop.stop.present = roster.nodes
        # A node that has finished a round that was interrupted at other nodes rolls it back.
        there = {node: roster.statuses[node] for node in roster.current}
        due = min(each["next_exchange"] for each in there.values())
        begins = {node: due if each["next_exchange"] > due else each["round"] for node, each in there.items()}
        if own in begins:
            done, state = begins[own], self._before(begins[own])
            if state is None:
                raise RestartError(f"node {own} is too far ahead of round {done}")
        elif self._config.spec.own_models:
            done, state = max(begins.values()), self._before(loop.done) if self._has_model else None
        else:
            done, state = next(begins[n] for n in begins if n in loop.algorithm.network.all_d_ids), None
        states = {} if state is None else {own: own_copy(state)}
        loop.continue_with(states, frozenset(roster.joined), done)
        loop.meet_after(max(begins.values()), there[HUB]["evaluated"])
        self._undo = Undo()
        self._busy, self._has_model, self.rendezvous.late = False, True, False

    def _before(self, round_index: int) -> State | None:
        """Returns this node's state before a round, None if that is no longer kept."""
        if round_index == self.loop.done and not self._busy:
            return self.loop.algorithm.state(self.rendezvous.node)
        return (self._undo.before(round_index) or {}).get(self.rendezvous.node)

    @property
    def _exchange(self) -> ProcessGroupExchange:
        exchange = self.loop.algorithm.network.exchange
        assert isinstance(exchange, ProcessGroupExchange)
        return exchange

    def _check_group(self) -> None:
        if self.rendezvous.recovery.changed():
            raise PeerError("the nodes of the run have changed")

    def _check(self) -> None:
        """Raises an error if regrouping cannot help."""
        stop, members = self.loop.stop, self.rendezvous.members
        if stop.asked or orphaned() or (not members.is_cut_off() and stop.told() is not None):
            raise AbortError("another node has ended")
        self.rendezvous.check_end()
        if (why := members.lost().get(HUB)) is not None:
            raise RestartError(f"node {HUB} is lost: {why}")

    def _gives_up_model(self, why: str) -> bool:
        """Lets this node join the next group without a model. Returns False where that would not help."""
        rendezvous, d_ids = self.rendezvous, self.loop.algorithm.network.d_ids
        own_models = self._config.spec.own_models
        self._replaced += 1
        has_source = rendezvous.node in d_ids and (own_models or len(d_ids) > 1)
        if not has_source or self._replaced > _REPLACEMENTS or self.loop.stop.asked:
            return False
        source = "goes back to its last checkpoint" if own_models else "takes the model of another node"
        say(f"node {rendezvous.node} {source}: {why}")
        self._has_model, rendezvous.members.joins = False, True
        return True
