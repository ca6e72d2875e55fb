"""The script of a synchronous run: the product's `Team`, catch-up and transfers, with a history for a model.

The arithmetic is left out. A round gathers the histories, and a journal lists the serials of the groups.
"""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from dance.distributed.engine.call_stats import CallStats
from dance.distributed.groups.timeouts import LostPeerError
from dance.distributed.members import Group, Members
from dance.distributed.recovery import Recovery, Roster
from dance.errors import PeerError
from dance.synchronous.catch_up import catch_up
from dance.synchronous.team import Team

from .mesh import Mesh, Party
from .oracle import History, Invariant, Oracle
from .program import Program

_STEP_S = 0.4  # so that a run outlasts a catch-up
_ALONE = 0  # in a history, for the step that a dropped node ends by itself
_STATS = CallStats(collective="all_reduce", world=1, numel=0, nonfinite=False)


@dataclass
class State:
    """Stands in for `TrainingState`."""

    history: History = ()
    step: int = 0
    epoch: int = 0
    late: tuple[int, ...] = ()  # the group that has delivered each late message, or `_ALONE`
    rounds: int = 0
    means: Mapping[str, object] = field(default_factory=dict)
    journal_nbytes = 1 << 28
    changing = SimpleNamespace(reset=lambda: None)

    def snapshot(self, *, only_trained: bool = False) -> dict[str, Any]:
        method = {"step": self.step, "rounds": self.rounds, "late": self.late}
        return {"history": self.history, "method": method}

    def load(self, snapshot: Mapping[str, Any]) -> None:
        self.history = snapshot["history"]
        vars(self).update(snapshot["method"])

    def compute_digest(self) -> str:
        return repr(self.snapshot())

    def bound_nbytes(self) -> int:
        return 1 << 20


@dataclass(frozen=True)
class _Outcome:
    party: Party
    name: str
    histories: Sequence[History]


@dataclass
class _Round:
    """Stands in for both kinds of rounds; a live one has a ``mesh``."""

    mesh: Mesh | None
    outcome: _Outcome | None = None
    nodes: Sequence[int] = ()
    stats = _STATS
    plain_nbytes = 0

    def send(self, message: tuple[str, History]) -> None:
        self.start(message)
        self.finish(message)

    def start(self, message: tuple[str, History]) -> None:
        if self.mesh is not None:
            self.mesh.post(message)

    def finish(self, message: tuple[str, History]) -> None:
        if self.mesh is None:
            return
        try:
            names, histories = zip(*self.mesh.collect(), strict=True)
        except RuntimeError as error:
            raise LostPeerError(str(error)) from None
        assert set(names) == {message[0]}, f"{self.mesh.party} is in different rounds: {names}"
        self.outcome = _Outcome(self.mesh.party, message[0], histories)

    def abandon(self) -> None:
        pass


def _replay(state: State, part: Mapping[str, Any]) -> None:
    if part["first_rounds"] == state.rounds:
        state.history += tuple(part["entries"])
        vars(state).update(part["mark"]["counters"])


def _send_state(mesh: Mesh, ranks: Sequence[int], state: object) -> None:
    for rank in ranks:
        mesh.send_to(mesh.party.nodes[rank], state)


def _receive_state(mesh: Mesh, rank: int, most_nbytes: int) -> object:
    try:
        return mesh.receive_from(mesh.party.nodes[rank])
    except RuntimeError as error:
        raise PeerError(str(error)) from None


def make_substitutes() -> dict[str, object]:
    """Returns the substitutes by the names under which the product imports the originals."""
    numbers = itertools.count()
    return {
        "LiveRound": lambda number, group, name, is_recorded: _Round(group.message_group, nodes=group.nodes),
        "RecordedRound": lambda number, outcome: _Round(None, outcome),
        "gather_settings": lambda status, gather: gather(status),
        "get_state": lambda mesh: SimpleNamespace(skip_agreements=lambda is_distant: None),
        "send_state": _send_state,
        "receive_state": _receive_state,
        "receive_states": lambda mesh, ranks, limit: [_receive_state(mesh, rank, limit) for rank in ranks],
        "compress_state": pickle.dumps,
        "decompress_state": lambda data, limit: pickle.loads(data),
        "make_mark": lambda state: {"counters": state.snapshot()["method"]},
        "replay": _replay,
        "uuid": SimpleNamespace(uuid4=lambda: SimpleNamespace(hex=str(next(numbers)))),
    }


class _ObservedTeam(Team):
    oracle: Oracle

    def rebuild(self, roster: Roster) -> None:
        self.oracle.record_group(_get_party(roster.group))
        super().rebuild(roster)


def _note_late(state: State, round_: Any) -> None:
    state.late += (_ALONE if round_ is None else round_.outcome.party.serial,)


def _get_party(group: Group) -> Party:
    return cast(Mesh, group.message_group).party


class SynchronousProgram(Program):
    """Follows `ElasticRun`. Every second step has another round before that of its gradients.

    Two of three steps leave a late message in flight, and the name of each round has the fates of all.
    """

    def _train(self, members: Members) -> Party:
        state = State(self.disk.history, len(self.disk.history), rounds=self.disk.rounds)
        if self.disk.history:
            self._record_checkpoint(members, "finds")
        recovery = Recovery(
            members, "toy", {}, wait_s=self.schedule.wait_s, check=self._check, report=self._log
        )
        tail = catch_up(members, cast(Any, state))
        recovery.enter()
        team = _ObservedTeam(cast(Any, state), recovery, tail=tail)
        team.oracle = self.oracle
        try:
            recovery.attach(team)
            while True:
                team.meet()
                if state.step < self.schedule.steps:
                    self._take_step(team, state, members)
                elif self._run_round(team, state, "the end") is not None:
                    self.history = state.history
                    return _get_party(recovery.roster.group)
        finally:
            if not self.clock.is_stopped:
                team.close()

    def _take_step(self, team: Team, state: State, members: Members) -> None:
        team.begin_step()
        self.clock.sleep(_STEP_S)
        self._check()
        if state.step % 2:
            self._run_round(team, state, "statistics")
        outcome = self._run_round(team, state, "gradients")
        if outcome is None:
            self._log(f"ends step {state.step + 1} alone")
            state.history += (_ALONE,)
        else:
            self.oracle.record_round(self.process, outcome.party, [*outcome.histories, state.history])
            state.history += (outcome.party.serial,)
            if team.feeder is not None:
                team.feeder.record(cast(Any, outcome.party.serial))
            if state.step % 3:
                name = f"late message of step {state.step}"
                team.start_late(name, cast(Any, (name, state.history)), partial(_note_late, state))
        state.step += 1
        if state.step % self.schedule.save_every == 0 and not self.disk.is_full:
            self.disk.history = state.history
            self.disk.rounds = state.rounds
            self._record_checkpoint(members, "saves")
        self.on_round()

    def _run_round(self, team: Team, state: State, kind: str) -> _Outcome | None:
        team.finish_late()
        name = f"{kind} of step {state.step}, after late messages of {state.late}"
        work: Callable[[Any], None] = lambda round_: round_.send((name, state.history))  # noqa: E731
        round_ = team.run(name, work)
        if round_ is None:
            return None
        outcome = cast(_Outcome, round_.outcome)
        if outcome.name != name or set(outcome.histories) != {state.history}:
            self.oracle.fail(Invariant.EQUAL_STEPS, f"it applies {outcome} in {name} after {state.history}")
        return outcome
