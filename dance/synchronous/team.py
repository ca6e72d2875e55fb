"""`Team`: runs rounds with the nodes that are present. It is the replica that `Recovery` rebuilds.

A node that the others have left behind is *away*. Its rounds then do nothing, and its script trains on alone
until the step ends, where `meet` replaces its state. So no state is ever loaded in the middle of a step.

A *late round* ends before the next round begins. It is never repeated: if it has ended at no node when the
group changes, all drop it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import cast

import torch

from dance.distributed.engine.group import get_state
from dance.distributed.engine.request import Request
from dance.distributed.groups.connections import estimate_path
from dance.distributed.groups.settings_check import GroupGather, gather_settings
from dance.distributed.groups.timeouts import LostPeerError
from dance.distributed.members import DroppedError, Group, OutlierError
from dance.distributed.recovery import AbortError, Recovery, Roster, transfer
from dance.errors import PeerError, RunEndedError
from dance.plan import direct_nbytes
from dance.synchronous.catch_up import Feeder, Rest, Tail, catch_up
from dance.synchronous.journal import replay
from dance.synchronous.mean import write_setting
from dance.synchronous.repair import (
    NEWCOMER,
    Repair,
    Status,
    describe_dissent,
    parse_status,
    plan_repair,
    plan_start,
)
from dance.synchronous.rounds import LateRound, LiveRound, Outcome, RecordedRound, Round, Traffic
from dance.synchronous.state_transfer import UnsendableError, copy_to_cpu, give_state, take_state
from dance.synchronous.training_state import Snapshot, TrainingState

_LOG = logging.getLogger("dance.synchronous")
_SILENCE_ROUNDS = 2.0  # a node may be silent for the duration of this many rounds
_MAX_JOURNAL_NBYTES = 1 << 29


class Team:
    """The nodes of a run: those of a ``recovery`` that this node has entered, or those of a fixed ``group``.

    ``tail`` is the result of the node's `catch_up`.

    Attributes:
        is_between_steps: Whether this node could give its state to another.
        arrived: The state that this node has received, until its next step or round.
        has_joined: Whether it has ever taken the state of a run in progress.
        has_just_joined: Whether it has joined or returned, and has had no step or round since.
        needs_repair: Whether the next `meet` gives deviant nodes the state of the others.
    """

    def __init__(
        self,
        state: TrainingState,
        recovery: Recovery | None,
        group: Group | None = None,
        tail: Tail | None = None,
    ) -> None:
        self._tail = tail
        self.traffic = Traffic()
        self.is_between_steps = True
        self.arrived: Snapshot | None = None
        self.has_joined = False
        self.has_just_joined = False
        self.feeder: Feeder | None = None
        self._state = state
        self._recovery = recovery
        self._fixed_group = group
        self.nodes = self._group.nodes
        self.node = self.nodes[self._group.message_group.rank()]
        self._has_begun = False
        self._is_dropped = False  # and has not asked to return yet
        self._is_deviant = False
        self._is_distant = False
        self.needs_repair = False
        self._has_unloaded_state = False
        self._first_step = 0
        self._open_rounds = -1
        self._pending = ""
        self._is_routine = True
        self._is_ready = True
        self._last_round: Round | None = None
        self._was_live = False  # that round
        self._late: LateRound | None = None
        self._missed_outcome: Outcome | None = None

    @property
    def _group(self) -> Group:
        if self._recovery is not None:
            return self._recovery.roster.group
        assert self._fixed_group is not None
        return self._fixed_group

    @property
    def is_away(self) -> bool:
        return self._is_dropped or self._has_unloaded_state

    @property
    def has_common_state(self) -> bool:
        """Whether this node is in the group, and no node's weights are known to differ."""
        return not (self.is_away or self.needs_repair)

    @property
    def may_pause(self) -> bool:
        """Whether no other node has begun the next step before the group last changed; equal at all nodes."""
        return self._state.rounds > self._open_rounds

    def run(self, name: str, work: Callable[[Round], None], *, is_routine: bool = True) -> Round | None:
        """Calls ``work``, which sends a round, until that has ended. Returns None if this node is away."""
        self.finish_late()
        start_s = time.monotonic()
        self._pending = name
        self._is_routine = is_routine
        num_failures = 0
        try:
            while not self.is_away:
                self.arrived = None
                self.has_just_joined = False
                round_ = self._make_round(name)
                try:
                    work(round_)
                except (AbortError, RunEndedError):
                    raise
                except PeerError as error:
                    failure = error.with_traceback(None)  # its frames hold the group
                else:
                    self._count(round_)
                    return round_
                num_failures += 1
                # The new group shows who is lost or steps differently, so a diagnosis can wait.
                can_repair = self._recovery is not None or not isinstance(failure, LostPeerError)
                self._recover(None if can_repair and num_failures == 1 else failure)
            return None
        finally:
            self._pending = ""
            self.traffic.wait_s += time.monotonic() - start_s

    def _make_round(self, name: str) -> Round:
        number = self._state.rounds
        if self._missed_outcome is not None:
            return RecordedRound(number, self._missed_outcome)
        round_ = LiveRound(number, self._group, name, is_recorded=self._recovery is not None)
        round_.is_private = len(round_.nodes) == 1 and not (self.feeder and self.feeder.is_recording)
        return round_

    def _count(self, round_: Round) -> None:
        self._state.rounds += 1
        self._was_live = self._missed_outcome is None
        self._missed_outcome = None
        self._last_round = None if self._recovery is None else round_
        self.traffic.rounds += 1
        self.traffic.bytes_sent += round_.stats.bytes_sent
        self.traffic.raw_bytes += direct_nbytes("all_reduce", round_.plain_nbytes, len(round_.nodes))
        if self._recovery is not None:
            self._recovery.record_round()
            self._recovery.members.allow(_SILENCE_ROUNDS * (round_.stats.wire_s or 0.0))

    def start_late(self, name: str, request: Request, on_end: Callable[[Round | None], None]) -> None:
        """Begins the late round that follows the one that `run` has just returned."""
        if not self._was_live:  # the others have begun it in an earlier group
            on_end(None)
            return
        round_ = LiveRound(self._state.rounds, self._group, name, is_recorded=self._recovery is not None)
        self._late = LateRound(round=round_, request=request, on_end=on_end)
        with suppress(PeerError):  # its end fails, too
            round_.start(request)

    def finish_late(self) -> None:
        """Waits for the late round, if there is one. A node may call it alone."""
        late = self._late
        if late is None:
            return
        start_s = time.monotonic()
        with suppress(PeerError):
            late.round.finish(late.request)
            self._late = None
        if self._late is None:
            self._count(late.round)
            late.on_end(late.round)
        else:
            self._recover(None)
            self._end_late(None)  # if this node is away
        self.traffic.wait_s += time.monotonic() - start_s

    def _end_late(self, outcome: Outcome | None) -> None:
        """Ends an interrupted late round by the ``outcome`` that another node has, or drops it."""
        late = self._late
        self._late = None
        if late is None:
            return
        late.round.abandon()
        if outcome is None:
            late.on_end(None)
            return
        round_ = RecordedRound(self._state.rounds, outcome)
        round_.send(late.request)
        self._count(round_)
        late.on_end(round_)

    def request_repair(self, *, is_deviant: bool) -> None:
        """Makes the next `meet` give the state of the others to the deviant nodes. All nodes call it."""
        self.needs_repair = True
        self._is_deviant = is_deviant

    def meet(self) -> None:
        """Follows changes of the group, and loads a state that has arrived. Call it between two steps."""
        self.is_between_steps = True
        if self.needs_repair or self._has_changed() or (self.feeder and self.feeder.has_requests):
            self.finish_late()
        self.load_arrived()
        while not self._has_begun:
            self._begin()
            self.load_arrived()
        if not self._is_dropped and (self.needs_repair or self._has_changed()):
            if self.feeder is not None:
                self.feeder.send_tails()
            self._recover(None)
        while self._is_dropped:
            self._return()
        self.load_arrived()
        if self.feeder is not None:
            self.feeder.mark_step()
            if self._late is None:
                self.feeder.begin_feeds()

    def equalize(self) -> Snapshot | None:
        """Gives this node the state of the others, although its script may still load a checkpoint.

        Returns a copy of the state that this replaces at the start of a run.
        """
        self._is_ready = False
        is_equal = False
        while not (is_equal or self._has_begun):
            is_equal = self._begin()
        self._is_ready = True
        if self.has_joined:  # `meet` loads it again, over whatever the script does until then
            self.load_arrived()
            self.arrived = copy_to_cpu(self.arrived)
            return None
        replaced = None if self.arrived is None else copy_to_cpu(self._state.snapshot())
        self.load_arrived()
        self.arrived = None
        return replaced

    def defer_joins(self) -> None:
        """Makes new nodes wait for the next `meet`."""
        self.is_between_steps = False

    def follow_regrouping(self) -> None:
        """Joins the next group, if other nodes have asked for one. A node may call it alone."""
        if self._recovery is None or self.is_away or not self._recovery.members.is_called():
            return
        self.defer_joins()
        self.finish_late()
        if not self.is_away and self._recovery.members.is_called():
            self._recover(None)

    def begin_step(self) -> None:
        self.defer_joins()
        self.arrived = None
        self.has_just_joined = False

    def load_arrived(self) -> None:
        """Loads the state that has arrived, also if it has done so before."""
        if self.arrived is not None:
            self._state.load(self.arrived)
            self._first_step = self._state.step
        self._has_unloaded_state = False

    def _begin(self) -> bool:
        """Gives all nodes the most advanced state that a script has loaded; returns whether that has worked.

        The run begins with it, unless a script may still load a checkpoint.
        """
        try:
            statuses = self._gather_statuses()
            repair = plan_start(statuses)
            self._transfer_state(repair, statuses)
        except (PeerError, RuntimeError) as error:
            if self._recovery is None:
                raise
            self._recovery.recover(error)
            return False
        self._state.changing.reset()
        if all(status.is_ready for status in statuses.values()):
            self._start_running(repair)
        return True

    def _start_running(self, repair: Repair) -> None:
        self._has_begun = True
        self._open_rounds = repair.open_rounds
        self._close_tail()
        if self._recovery is None:
            return
        if self.feeder is None:
            self.feeder = Feeder(self._recovery.members, self._state)
        if repair.feeder == self.node:
            self.feeder.is_in_charge = True
        else:
            self.feeder.resign()

    @property
    def _is_feeder(self) -> bool:
        return self.feeder is not None and self.feeder.is_in_charge

    def _has_changed(self) -> bool:
        """Returns whether to regroup. The feeder decides when others join, since it must be between steps."""
        if self._recovery is None:
            return False
        members = self._recovery.members
        admits = self._is_feeder and bool(members.waiting())
        return admits or bool(members.lost()) or members.is_called()

    def _recover(self, error: PeerError | None) -> None:
        """Continues in a new group, unless the others already do so without this node."""
        recovery = self._recovery
        if recovery is None:
            if error is not None:
                raise error
            self._repair(self._gather_statuses(), self.nodes)
            return
        try:
            recovery.recover_unless_dropped(error)  # a return would make the others wait for the whole state
        except DroppedError:
            self._is_dropped = True
            self.nodes = (self.node,)

    def _return(self) -> None:
        recovery = self._recovery
        assert recovery is not None
        _LOG.warning("dance: the others have gone on without node %d; it returns", self.node)
        if self.feeder is not None:
            self.feeder.resign()
        self._end_late(None)
        self.arrived = None
        self._has_unloaded_state = False
        self._is_deviant = True
        self._tail = catch_up(recovery.members, self._state)
        self._is_dropped = False
        recovery.recover()

    def _leave(self) -> None:
        """Lets the others go on at once, before this node raises an error."""
        if self._recovery is not None:
            self._recovery.members.close(finished=False)

    def _close_tail(self) -> None:
        if self._tail is not None:
            self._tail.close()
            self._tail = None

    def close(self) -> None:
        if self._late is not None:  # the others still wait for this node's part of it
            with suppress(PeerError):
                self._late.round.finish(self._late.request)
            self._late = None
        self._close_tail()
        if self.feeder is not None:
            self.feeder.close()
            self.feeder = None

    # ----------------------------------------------------------------------------------------------- replica

    def status(self) -> Mapping[str, object]:
        """Returns this node's report to a new group. `Recovery` calls its progress "round"."""
        path = estimate_path(None)
        self._is_distant = self._is_distant or (path is not None and path.is_distant)
        report = {"round": self._state.step, "has_begun": self._has_begun, "is_distant": self._is_distant}
        return asdict(self._make_status()) | report

    def _make_status(self) -> Status:
        state = self._state
        return Status(
            step=state.step,
            rounds=state.rounds,
            is_running=self._has_begun and not (self._is_deviant or self.is_away),
            is_between_steps=self.is_between_steps,
            has_outcome=self._last_round is not None,
            pending=self._pending,
            is_routine=self._is_routine,
            first_step=self._first_step,
            digest="" if self._has_begun else state.compute_digest(),
            epoch=state.epoch,
            is_ready=self._is_ready,
            rates={name: (mean.is_interrupted, *mean.setting) for name, mean in state.means.items()},
            is_feeder=self._is_feeder,
            fed_nodes=[] if self.feeder is None else self.feeder.fed_nodes,
        )

    def _gather_statuses(self) -> dict[int, Status]:
        group = self._group
        status = asdict(self._make_status())
        reports = gather_settings(status, GroupGather(group.message_group, torch.device("cpu")))
        return {
            node: Status(**report)
            for node, report in zip(group.nodes, reports or [status] * len(group.nodes), strict=True)
        }

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new group: completes the interrupted round, and gives the state to new nodes."""
        self.nodes = roster.nodes
        self._missed_outcome = None
        if not any(status["has_begun"] for status in roster.statuses.values()):
            return  # the scripts may yet load their checkpoints
        is_distant = any(status["is_distant"] for status in roster.statuses.values())
        get_state(roster.group.message_group).skip_agreements(is_distant=is_distant)
        statuses = dict.fromkeys(roster.nodes, NEWCOMER)
        statuses |= {node: parse_status(report) for node, report in roster.statuses.items()}
        if not any(statuses[node].is_running for node in roster.current):
            statuses = self._gather_statuses()
        self._repair(statuses, roster.current)

    def _repair(self, statuses: Mapping[int, Status], current_nodes: tuple[int, ...]) -> None:
        repair = plan_repair(statuses, current_nodes)
        if repair.dissenters:
            self._refuse_dissenters(repair, statuses)
        if repair.deferred:
            if self._recovery is not None and self.node not in repair.deferred:
                # Within its first round the run would count as restarting, and wait for those very nodes.
                self._recovery.members.is_resuming = False
            raise OutlierError(dict.fromkeys(repair.deferred, "it joins after the present step"))
        group = self._group
        most_nbytes = self._state.bound_nbytes()
        outcome = transfer(
            group.message_group, group.nodes, repair.outcome_donors, self._get_last_outcome, most_nbytes
        )
        if outcome is not None:
            _LOG.info("dance: node %d takes the outcome of a round that others have completed", self.node)
        if self._late is not None:
            self._end_late(outcome)
            outcome = None
        self._transfer_state(repair, statuses)
        self._missed_outcome = outcome
        self.needs_repair = False
        self._is_deviant = False
        if self.node in repair.state_donors:
            self.has_joined = self.has_joined or not self._has_begun
            self.has_just_joined = self.node not in current_nodes
            assert self.arrived is not None
            for name, setting in repair.rates.items():
                write_setting(self.arrived["method"]["averagers"][name]["compression"], setting)
        else:
            for name, setting in repair.rates.items():
                self._state.means[name].restart_rate(setting)
        self._start_running(repair)

    def _get_last_outcome(self) -> Outcome:
        assert self._last_round is not None
        return self._last_round.outcome

    def _refuse_dissenters(self, repair: Repair, statuses: Mapping[int, Status]) -> None:
        """Ends the nodes whose scripts step differently. With members, the others regroup."""
        if self._recovery is not None and self.node not in repair.dissenters:
            raise OutlierError(dict.fromkeys(repair.dissenters, "its script steps differently"))
        self._leave()
        raise ValueError(f"attach: {describe_dissent(statuses)}{self._state.advice}")

    def _transfer_state(self, repair: Repair, statuses: Mapping[int, Status]) -> None:
        donors = repair.state_donors
        self._refuse_newer_state(donors, statuses)
        most_nbytes = self._state.bound_nbytes() + _MAX_JOURNAL_NBYTES
        receivers = [node for node, donor in donors.items() if donor == self.node]
        if receivers:
            self._give_state(receivers, most_nbytes)
        if self.node not in donors:
            return
        try:
            snapshot = take_state(self._group, donors[self.node], self._replay_rest, most_nbytes)
        except UnsendableError:
            self._leave()
            raise
        if not self.is_between_steps:  # the rest of this step changes the tensors that it shares
            snapshot = copy_to_cpu(snapshot)
        self.arrived = cast(Snapshot, snapshot)
        self._has_unloaded_state = True
        self._last_round = None

    def _give_state(self, receivers: Sequence[int], most_nbytes: int) -> None:
        feeder = self.feeder
        rests = {} if feeder is None else feeder.take_rests(receivers)
        try:
            give_state(self._group, receivers, self._state.snapshot(), rests, most_nbytes)
        finally:
            if feeder is not None:
                for node in receivers:
                    feeder.forget(node)

    def _replay_rest(self, rests: Mapping[int, Rest]) -> Snapshot:
        """Replays the steps since this node was last fed, and returns its state."""
        rest = rests.get(self.node)
        if rest is not None and self._tail is not None and self.is_between_steps:
            tail = self._tail.wait() if rest["follows_tail"] else None
            for part in filter(None, (tail, rest["part"])):
                replay(self._state, part)
            self._close_tail()
        return self._state.snapshot()

    def _refuse_newer_state(self, donors: Mapping[int, int], statuses: Mapping[int, Status]) -> None:
        """Ends a new process whose checkpoint is newer than the run that it would join."""
        if not self._has_begun and self.node in donors:
            self.refuse_newer_step(self._state.step, statuses[donors[self.node]].step)

    def refuse_newer_step(self, saved_step: int, run_step: int) -> None:
        if saved_step > run_step:
            self._leave()
            raise ValueError(
                f"attach: this rank has a checkpoint of step {saved_step}, but the others began "
                f"without it and are at step {run_step}; stop them, and start all together"
            )
